"""The commands ``check`` and ``plan``: one measures a cluster, the other says what suits it."""

from __future__ import annotations

import click

from consensus_opt.cli import check, meeting, planner, units

_ENGINES = click.Choice(["torch", "deepspeed", "horovod", "mpi"])


@click.command("plan")
@click.option("-n", "--workers", type=click.IntRange(2), required=True)
@click.option("--params", default="25.6M", show_default=True, help="Of the model, in fp32.")
@click.option("--bandwidth", required=True, help="Of a worker's link: 10Gbit")
@click.option("--latency", default="50us", show_default=True, help="Of a message.")
@click.option("--step-time", required=True, help="Of a step without communication: 250ms")
def show_plan(workers: int, params: str, bandwidth: str, latency: str, step_time: str) -> None:
    """Say what averaging gradients costs, and which line of code removes it."""
    link = units.bandwidth(bandwidth), units.duration(latency)
    communication = planner.all_reduce_seconds(workers, 4 * units.count(params), *link)
    click.echo(planner.plan(communication, units.duration(step_time)))


@click.command("check")
@click.option("--engine", type=_ENGINES, help="Of your script.  [default: by the launcher]")
@click.option("--timeout", default="30s", show_default=True, help="For the other ranks to answer.")
def show_check(engine: str | None, timeout: str) -> None:
    """Check that a job's ranks meet, and measure their link.

    Start it with the launcher and the options of your training:

    \b
        torchrun ... -m consensus_opt check
        deepspeed ... --module consensus_opt check
        horovodrun ... python -m consensus_opt check --engine horovod
        mpirun ... python -m consensus_opt check      (or srun)

    The exit status is 1 if the ranks do not meet.
    """  # noqa: D301
    found = check.examine(engine or meeting.engine_of_launcher(), units.duration(timeout))
    if found is not None:
        click.echo(found.describe())
