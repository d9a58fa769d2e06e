"""The commands ``plan``, ``check`` and ``verify``, which prepare a training on a cluster."""

import click

from consensus_opt.backends.horovod.guards import BACKEND as HOROVOD
from consensus_opt.cli import advice, check, units
from consensus_opt.cli.cluster import BASELINES, Cluster
from consensus_opt.cli.link import PAUSE
from consensus_opt.optimizer.fall_back import FallBack
from consensus_opt.patching import patched
from consensus_opt.verify import meeting
lazy from consensus_opt.verify import job, rows, table

_ENGINES = click.Choice(list(BASELINES))
_MAX_NODES = 16_384
_OPTIMIZER = click.option("--optimizer", hidden=True, expose_value=False)  # all get the same plan


@click.command("plan", short_help="Recommend a method for a link that you describe.")
@click.option("--nodes", type=click.IntRange(1, _MAX_NODES), required=True, help="Number of nodes.")
@click.option("--gpus", type=click.IntRange(1, 1024), default=1, help="GPUs per node.")
@click.option("--engine", type=_ENGINES, default="torch", help="Your engine.")
@click.option("--cpu", is_flag=True, hidden=True, expose_value=False)  # the same bounds hold
@_OPTIMIZER
@click.option("--params", type=units.count, required=True, help="Trainable parameters: 124M")
@click.option(
    "--bandwidth", type=units.bandwidth, required=True, help="Bandwidth of a node's link: 10Gbit"
)
@click.option("--latency", type=units.duration, default="50us", help="One-way latency.")
@click.option(
    "--step-time", type=units.duration, required=True, help="A step's time on one node: 250ms"
)
def show_plan(
    nodes: int,
    gpus: int,
    params: int,
    bandwidth: float,
    latency: float,
    step_time: float,
    engine: str,
) -> None:
    """Compute a bound on each method's step, and show how to start the best.

    It measures nothing, and works for at most 16,384 nodes. For example:

    \b
        consensus-opt plan --nodes 2 --gpus 8 --bandwidth 1Gbit \\
            --params 25.6M --step-time 70ms
    """  # noqa: D301
    cluster = Cluster(nodes, gpus, bandwidth, latency, engine)
    click.echo(advice.advise(cluster, params, step_time))


@click.command("check", short_help="Measure the link between nodes, and recommend a method.")
@click.option("--params", type=units.count, help="Trainable parameters, for the plan: 124M")
@click.option(
    "--step-time", type=units.duration, help="A step's time on one node, for the plan: 250ms"
)
@click.option("--engine", type=_ENGINES, help="What your script uses.  [default: by the launcher]")
@_OPTIMIZER
@click.option("--timeout", type=units.duration, default="30s", help="Time to wait for other ranks.")
def show_check(
    params: int | None,
    step_time: float | None,
    engine: str | None,
    timeout: float,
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
    if (found := check.examine(engine, timeout, step_time or PAUSE)) is None:
        return
    if (link := found.link) is None:
        plan = advice.one_node(engine)
    elif not found.has_equal_blocks():
        plan = "There is no plan for this layout of ranks: see the warning."
    elif params and step_time:
        measured = len(found.nodes), len(found.nodes[0]), link.bandwidth, link.latency
        cluster = Cluster(*measured, engine, found.backend == HOROVOD)
        plan = advice.advise(cluster, params, step_time)
    else:
        plan = "To get a method recommended, add --params and --step-time."
    click.echo(f"{found.describe()}\n\n{plan}")


@click.command("verify", short_help="Check that training computes the right numbers on a cluster.")
@click.option("--engine", type=_ENGINES, help="What your script uses.  [default: all that can run]")
@click.option("--only", multiple=True, metavar="TEXT", help="Run the rows with TEXT in their name.")
@click.option("--timeout", type=units.duration, default="60s", help="Time limit of each training.")
def verify(engine: str | None, only: tuple[str, ...], timeout: float) -> int:
    """Check that training computes the right numbers on this cluster.

    Start it with the launcher and the options of your training:

    \b
        torchrun ... -m consensus_opt verify
        deepspeed ... --module consensus_opt verify
        horovodrun ... python -m consensus_opt verify --engine horovod
        mpirun ... python -m consensus_opt verify      (or srun)

    The exit status is 1 if a row fails or hangs on any rank.
    """  # noqa: D301
    selected = rows.select(only)
    # Some rows give each rank other targets on purpose, and compare streaming with its reference.
    with patched(FallBack, falls_back=False), job.connect(engine, timeout) as connected:
        has_passed = table.run(connected, selected)
    return 0 if has_passed else 1
