"""The command ``verify``."""

import click

from consensus_opt.cli import units
from consensus_opt.cli.cluster import BASELINES
from consensus_opt.optimizer.choices import Choices
from consensus_opt.patching import patched


@click.command("verify", short_help="Check that training computes the right numbers on a cluster.")
@click.option(
    "--engine",
    type=click.Choice(list(BASELINES)),
    help="What your script uses.  [default: all that the launch allows]",
)
@click.option("--only", multiple=True, metavar="TEXT", help="Run the rows with TEXT in their name.")
@units.option("--timeout", units.duration, default="60s", help="Time limit of each training.")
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
    from consensus_opt.verify import job, rows, table

    selected = rows.select(only)
    # Some rows give each rank other targets on purpose, and compare streaming with its reference.
    with patched(Choices, falls_back=False), job.connect(engine, timeout) as connected:
        has_passed = table.run(connected, selected)
    return 0 if has_passed else 1
