"""``consensus-opt run``. It imports nothing of the package, so that it can start without torch."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path

import click

_SITE = str(Path(__file__).absolute().parents[1] / "integrations" / "autopatch" / "_site")
_OPTIONS = "PYTHON_CONSENSUS_OPT"
"""The deepspeed launcher gives other nodes only variables with certain beginnings, such as this."""
_ISOLATED = re.compile(r"python[\d.]*( -[bBOPsu]+)* -[bBOPsu]*[EIS]")


@click.command(context_settings={"allow_interspersed_args": False})
@click.option("--bits", type=click.Choice(["4", "8"]), default="4", show_default=True)
@click.option(
    "--replica-size",
    type=click.IntRange(1),
    metavar="N",
    help="Ranks that average in full precision.  [default: those of a node; 1 on a single node]",
)
@click.argument("command", nargs=-1, required=True)
def run(bits: str, replica_size: int | None, command: tuple[str, ...]) -> None:
    """Run COMMAND with quantized gradients under DDP, Horovod and DeepSpeed.

    Write it before a launcher or an application, or before python after mpirun and srun:

    consensus-opt run -- torchrun --nproc-per-node 8 train.py
    """
    paths = filter(None, [os.environ.get("PYTHONPATH")])
    others = [each for path in paths for each in path.split(os.pathsep) if each != _SITE]
    variables = {
        "PYTHONPATH": os.pathsep.join([_SITE, *others]),
        _OPTIONS: f"bits={bits},replica-size={replica_size or 'auto'}",
        "NCCL_LAUNCH_ORDER_IMPLICIT": os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT", "1"),
    }
    program, *arguments = command
    if _ISOLATED.match(" ".join([Path(program).name, *arguments])):
        click.echo("consensus-opt: Nothing is quantized under python -E, -I or -S.", err=True)
    for ignored_by_python in signal.SIGPIPE, signal.SIGXFSZ:
        signal.signal(ignored_by_python, signal.SIG_DFL)
    try:
        if _is_open_mpi(program):
            arguments[:0] = [word for name in variables for word in ("-x", name)]
        os.execvpe(program, [program, *arguments], os.environ | variables)
    except (OSError, ValueError) as error:
        click.echo(f"consensus-opt: cannot run {program!r}: {error}", err=True)
        raise SystemExit(127 if isinstance(error, FileNotFoundError) else 126) from None


def _is_open_mpi(program: str) -> bool:
    """Tell whether this is Open MPI's launcher, which gives other nodes only what -x names."""
    if (
        Path(program).stem not in ("mpirun", "mpiexec")
        or "OMPI_MCA_mca_base_env_list" in os.environ
    ):
        return False  # Open MPI refuses -x beside that list
    return b"open-mpi.org" in subprocess.run([program, "--version"], capture_output=True).stdout
