"""The commands ``check`` and ``plan``: one measures a cluster, the other says what suits it."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import click

from consensus_opt.backends import horovod_guards
from consensus_opt.cli import advice, check, units
from consensus_opt.cli.cluster import BASELINES, Cluster
from consensus_opt.cli.link import PAUSE, Link
from consensus_opt.verify import meeting

_ENGINES = click.Choice(list(BASELINES))
_MAX_NODES = 16_384


def _known(optimizer: str) -> str:
    advice.kind_of(optimizer)  # it raises before the ranks meet
    return optimizer


_OPTIMIZER = units.option(
    "--optimizer",
    _known,
    help="Your optimizer: adam, sgd, muon, or a name such as lion.  [default: adam]",
)
_SHARDED = click.option("--sharded", is_flag=True, help="A node shards the model: FSDP, or ZeRO.")
_ELASTIC = click.option("--elastic", is_flag=True, help="Nodes may join and leave the job.")
_CPU = click.option("--cpu", is_flag=True, help="The training runs on CPUs, and not on GPUs.")


def _cluster(engine: str, sharded: bool, elastic: bool, cpu: bool) -> Callable[..., Cluster]:
    """Return what makes a cluster with these flags from its nodes, its GPUs and its link."""
    if sharded and engine not in ("torch", "deepspeed"):
        raise click.UsageError(
            f"--sharded is for FSDP and ZeRO, and the engine is {engine}; write --engine torch "
            "or --engine deepspeed, or leave --sharded out."
        )
    return partial(Cluster, engine=engine, is_sharded=sharded, is_elastic=elastic, on_cpus=cpu)


@click.command("plan", short_help="Recommend a method for a link that you describe.")
@click.option("--nodes", type=click.IntRange(1, _MAX_NODES), required=True, help="Number of nodes.")
@click.option(
    "--gpus", type=click.IntRange(1, 1024), default=1, show_default=True, help="GPUs per node."
)
@click.option("--engine", type=_ENGINES, default="torch", show_default=True, help="Your engine.")
@_SHARDED
@_ELASTIC
@_CPU
@_OPTIMIZER
@units.option("--params", units.count, required=True, help="Trainable parameters: 124M")
@units.option(
    "--bandwidth", units.bandwidth, required=True, help="Bandwidth of a node's link: 10Gbit"
)
@units.option("--latency", units.duration, default="50us", help="One-way latency.")
@units.option("--step-time", units.duration, required=True, help="A step's time on one node: 250ms")
def show_plan(
    nodes: int,
    gpus: int,
    params: int,
    bandwidth: float,
    latency: float,
    step_time: float,
    optimizer: str | None,
    **flags: Any,
) -> None:
    """Compute a bound on each method's step, and show how to start the best.

    It measures nothing, and works for at most 16,384 nodes. For example:

    \b
        consensus-opt plan --nodes 2 --gpus 8 --bandwidth 1Gbit \\
            --params 25.6M --step-time 70ms --optimizer sgd
    """  # noqa: D301
    cluster = _cluster(**flags)(nodes, gpus, bandwidth, latency)
    click.echo(advice.advise(cluster, params, step_time, optimizer))


@click.command("check", short_help="Measure the link between nodes, and recommend a method.")
@units.option("--params", units.count, help="Trainable parameters, for the plan: 124M")
@units.option("--step-time", units.duration, help="A step's time on one node, for the plan: 250ms")
@click.option("--engine", type=_ENGINES, help="What your script uses.  [default: by the launcher]")
@_SHARDED
@_ELASTIC
@_CPU
@_OPTIMIZER
@units.option("--timeout", units.duration, default="30s", help="Time to wait for other ranks.")
def show_check(
    params: int | None,
    step_time: float | None,
    engine: str | None,
    optimizer: str | None,
    timeout: float,
    **flags: bool,
) -> None:
    """Check that a job's ranks connect, measure their link, and recommend a method.

    Start it with the launcher and the options of your training:

    \b
        torchrun ... -m consensus_opt check
        deepspeed ... --module consensus_opt check
        horovodrun ... python -m consensus_opt check --engine horovod
        mpirun ... python -m consensus_opt check      (or srun)

    The exit status is 1 if the ranks cannot connect.
    """  # noqa: D301
    if bool(params) != bool(step_time):
        raise click.UsageError("A plan needs both --params and --step-time; give both or neither.")
    engine = engine or meeting.engine_of_launcher()
    make_cluster = _cluster(engine, **flags)
    if (found := check.examine(engine, timeout, step_time or PAUSE)) is None:
        return
    link = found.link or Link(math.inf, 0.0)
    measured = len(found.nodes), len(found.nodes[0]), link.bandwidth, link.latency
    cluster = make_cluster(*measured, through_horovod=found.backend == horovod_guards.BACKEND)
    if cluster.nodes == 1:
        plan = advice.one_node(cluster)
    elif not found.has_equal_blocks():
        plan = "There is no plan for this layout of ranks: see the warning."
    elif params and step_time:
        plan = advice.advise(cluster, params, step_time, optimizer)
    else:
        plan = _how_to_plan(cluster, flags, optimizer)
    click.echo(f"{found.describe()}\n\n{plan}")


def _how_to_plan(cluster: Cluster, flags: dict[str, bool], optimizer: str | None) -> str:
    lines = [
        f"consensus-opt plan --nodes {cluster.nodes} --gpus {cluster.gpus} "
        f"--engine {cluster.engine}" + "".join(f" --{flag}" for flag in flags if flags[flag]),
        f"--bandwidth {8e-6 * cluster.bandwidth:.1f}Mbit --latency {1e6 * cluster.latency:.1f}us",
        "--params 124M --step-time 500ms" + f" --optimizer {optimizer}" * bool(optimizer),
    ]
    command = " \\\n        ".join(lines)
    return f"For a plan, put your model's figures into the last line:\n\n    {command}"
