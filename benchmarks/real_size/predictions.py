"""What `plan` predicts for the timed jobs, and what their steps took."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from benchmarks import network
from benchmarks.common.store import Run
from benchmarks.real_size.jobs import NO_NETWORK, TASKS, Job
from consensus_opt.cli.estimates import Cluster, choose, estimate

_ENGINES = {"horovodrun": "horovod", "deepspeed": "deepspeed", "torchrun": "torch", "mpirun": "mpi"}
_LATENCY = 50e-6
"""The default of `plan`."""


class Overhead(NamedTuple):
    """What communication adds to a step, as a share of the step without a network."""

    measured: float
    predicted: float


def slowdown(run: Run, alone: Run) -> float:
    """Return how much slower the shared cores were than in the job without a network."""
    return float(_per_step(run, run["forward"]) / _per_step(alone, alone["forward"]))


def step(run: Run) -> float:
    """Return the mean seconds of a training step."""
    return _per_step(run, sum(run["training"]))


def _per_step(run: Run, seconds: float) -> float:
    return seconds / len(run["training"]) / Job.of(run).iterations


def link(found: Mapping[str, Run]) -> float:
    """Return the time of an fp32 all-reduce on these runs' link, in steps without a network."""
    run = found["fp32"]
    return _cluster(run).link(TASKS[run["task"]].parameters, step(found[NO_NETWORK]))


def overhead(run: Run, alone: Run) -> Overhead:
    """Return the measured and the predicted overhead of a run.

    Both refer to the step of `alone`, the job without a network. The speed of the cores varies, so
    that step is scaled to their speed during `run`.
    """
    task = TASKS[run["task"]]
    seconds = step(alone) * slowdown(run, alone)
    options = estimate(_cluster(run), task.parameters, seconds, task.optimizer)
    predicted = next(each for each in options if _method(each.name) == run["method"]).seconds
    return Overhead(step(run) / seconds - 1, predicted / seconds - 1)


def advice(found: Mapping[str, Run]) -> str:
    """Return the method that `plan` recommends for the link of these runs."""
    run = found["fp32"]
    task = TASKS[run["task"]]
    options = estimate(_cluster(run), task.parameters, step(found[NO_NETWORK]), task.optimizer)
    return _method(choose(options, task.optimizer).name)


def _cluster(run: Run) -> Cluster:
    """Return the cluster with the bandwidth that `check` measures, which excludes TCP's headers."""
    bandwidth = run["mbit"] * 1e6 / 8 * network.PAYLOAD
    engine = _ENGINES[run["launcher"]]
    is_sharded = engine == "deepspeed"
    return Cluster(
        run["nodes"], 1, bandwidth, _LATENCY, engine, is_sharded=is_sharded, on_cpus=True
    )


def _method(option: str) -> str:
    """Return the study's name for an option of `plan`."""
    if "(" in option:
        return option.removesuffix("()")
    return "fp16" if "fp16" in option else "fp32"
