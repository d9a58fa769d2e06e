"""The commands ``check`` and ``plan``: one measures a cluster, the other says what suits it."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

import click

from consensus_opt.cli import advice, check, units
from consensus_opt.cli.cluster import BASELINES, Cluster
from consensus_opt.cli.link import PAUSE, Link
from consensus_opt.verify import meeting

_ENGINES = click.Choice(list(BASELINES))
_MAX_NODES = 16_384


def _known(_context: click.Context, _option: click.Parameter, name: str | None) -> str | None:
    if name is not None:
        advice.kind_of(name)  # before the ranks meet
    return name


_OPTIMIZER = click.option(
    "--optimizer",
    callback=_known,
    help="Your optimizer: adam, sgd, muon, or a name such as lion.  [default: adam]",
)
_SHARDED = click.option("--sharded", is_flag=True, help="A node shards the model: FSDP, or ZeRO.")
_ELASTIC = click.option("--elastic", is_flag=True, help="Nodes may join and leave the job.")
_CPU = click.option("--cpu", is_flag=True, help="The training runs on CPUs, and not on GPUs.")


class _Job(NamedTuple):
    """The flags that describe a training to both commands."""

    sharded: bool
    elastic: bool
    cpu: bool

    def check(self, engine: str) -> None:
        if self.sharded and engine not in ("torch", "deepspeed"):
            raise click.UsageError(
                f"--sharded is for FSDP and ZeRO, and the engine is {engine}; write --engine torch "
                "or --engine deepspeed, or leave --sharded out."
            )

    def on(self, cluster: Cluster) -> Cluster:
        return replace(cluster, is_sharded=self.sharded, is_elastic=self.elastic, on_cpus=self.cpu)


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
@click.option("--params", required=True, help="Trainable parameters: 124M")
@click.option("--bandwidth", required=True, help="Bandwidth of a node's link: 10Gbit")
@click.option("--latency", default="50us", show_default=True, help="One-way latency.")
@click.option("--step-time", required=True, help="Time of a training step on one node: 250ms")
def show_plan(
    nodes: int,
    gpus: int,
    engine: str,
    sharded: bool,
    elastic: bool,
    cpu: bool,
    optimizer: str | None,
    **texts: str,
) -> None:
    """Compute a bound on each method's step, and show how to start the best.

    It measures nothing, and works for at most 16,384 nodes. For example:

    \b
        consensus-opt plan --nodes 2 --gpus 8 --bandwidth 1Gbit \\
            --params 25.6M --step-time 70ms --optimizer sgd
    """  # noqa: D301
    link = units.bandwidth(texts["bandwidth"]), units.duration(texts["latency"])
    params = units.count(texts["params"])
    step = units.duration(texts["step_time"])
    job = _Job(sharded, elastic, cpu)
    job.check(engine)
    cluster = Cluster(nodes, gpus, *link, engine)
    click.echo(advice.advise(job.on(cluster), params, step, optimizer))


@click.command("check", short_help="Measure the link between nodes, and recommend a method.")
@click.option("--params", help="Trainable parameters, for the plan: 124M")
@click.option("--step-time", help="Time of a training step on one node, for the plan: 250ms")
@click.option("--engine", type=_ENGINES, help="What your script uses.  [default: by the launcher]")
@_SHARDED
@_ELASTIC
@_CPU
@_OPTIMIZER
@click.option("--timeout", default="30s", show_default=True, help="Time to wait for other ranks.")
def show_check(
    params: str | None,
    step_time: str | None,
    engine: str | None,
    optimizer: str | None,
    timeout: str,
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
    model = (units.count(params), units.duration(step_time)) if params and step_time else None
    engine = engine or meeting.engine_of_launcher()
    job = _Job(**flags)
    job.check(engine)
    pause = model[1] if model else PAUSE
    if (found := check.examine(engine, units.duration(timeout), pause)) is not None:
        click.echo(f"{found.describe()}\n\n{_plan(found, engine, job, model, optimizer)}")


def _plan(
    found: check.Findings,
    engine: str,
    job: _Job,
    model: tuple[int, float] | None,
    optimizer: str | None,
) -> str:
    link = found.link or Link(math.inf, 0.0)
    nodes, gpus = len(found.nodes), len(found.nodes[0])
    measured = link.bandwidth, link.latency, engine
    through_horovod = found.backend == check.THROUGH_HOROVOD
    cluster = job.on(Cluster(nodes, gpus, *measured, through_horovod=through_horovod))
    if cluster.nodes == 1:
        return advice.one_node(cluster)
    if not found.has_equal_blocks():
        return "There is no plan for this layout of ranks: see the warning."
    if model is not None:
        return advice.advise(cluster, *model, optimizer)
    lines = [
        f"consensus-opt plan --nodes {cluster.nodes} --gpus {cluster.gpus} --engine {engine}"
        + "".join(f" --{flag}" for flag, is_set in job._asdict().items() if is_set),
        f"--bandwidth {8e-6 * link.bandwidth:.1f}Mbit --latency {1e6 * link.latency:.1f}us",
        "--params 124M --step-time 500ms" + f" --optimizer {optimizer}" * bool(optimizer),
    ]
    command = " \\\n        ".join(lines)
    return f"For a plan, put your model's figures into the last line:\n\n    {command}"
