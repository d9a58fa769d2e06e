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
"""The deepspeed launcher exports this to all nodes, because its name begins with PYTHON."""
_ISOLATED = re.compile(r"python[\d.]*( -[bBOPsu]+)* -[bBOPsu]*[EIS]")
"""Matches a Python with a flag that makes it ignore ``PYTHONPATH`` or ``sitecustomize``."""


@click.command(context_settings={"allow_interspersed_args": False})
@click.option("--bits", type=click.Choice(["4", "8"]), default="4", show_default=True)
@click.option(
    "--replica-size",
    type=click.IntRange(1),
    metavar="N",
    help="Ranks that average in full precision.  [default: those of a node; 1 on a single node]",
)
@click.option(
    "--check-identical/--no-check-identical",
    default=True,
    help="Warn if the workers' parameters differ.  [default: on]",
)
@click.argument("command", nargs=-1, required=True)
def run(
    bits: str, replica_size: int | None, check_identical: bool, command: tuple[str, ...]
) -> None:
    """Run COMMAND with quantized gradients under DDP, Horovod and DeepSpeed.

    Write it before a launcher or an application, or before python after mpirun and srun:

    consensus-opt run -- torchrun --nproc-per-node 8 train.py
    """
    options = f"bits={bits},replica-size={replica_size or 'auto'}"
    if not check_identical:
        options += ",check-identical=no"
    variables = _variables(options)
    program, *arguments = command
    if _ISOLATED.match(" ".join([Path(program).name, *arguments])):
        click.echo("consensus-opt: Nothing is quantized under python -E, -I or -S.", err=True)
    # Python ignores these signals, and the command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    try:
        if _needs_export_flags(program):
            exports = [word for name in variables for word in ("-x", name)]
            arguments = exports + arguments
        os.execvpe(program, [program, *arguments], os.environ | variables)
    except (OSError, ValueError) as error:
        click.echo(f"consensus-opt: cannot run {program!r}: {error}", err=True)
        status = 127 if isinstance(error, FileNotFoundError) else 126  # as in a shell
        raise SystemExit(status) from None


def _variables(options: str) -> dict[str, str]:
    """Return the environment variables that make each Python process run our ``sitecustomize``."""
    paths = [_SITE]
    inherited = os.environ.get("PYTHONPATH")
    if inherited:
        paths += [path for path in inherited.split(os.pathsep) if path != _SITE]
    variables = {
        "PYTHONPATH": os.pathsep.join(paths),
        _OPTIONS: options,
        "NCCL_LAUNCH_ORDER_IMPLICIT": os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT", "1"),
    }
    interfaces = os.environ.get("GLOO_SOCKET_IFNAME")
    if interfaces:  # deepspeed and mpirun do not pass it on under its own name
        variables[f"{_OPTIONS}_IFNAME"] = interfaces
    return variables


def _needs_export_flags(program: str) -> bool:
    """Tell whether this is Open MPI's launcher, which exports only the variables that -x names."""
    if Path(program).stem not in ("mpirun", "mpiexec"):
        return False
    if "OMPI_MCA_mca_base_env_list" in os.environ:
        return False  # Open MPI refuses -x together with that list
    version = subprocess.run([program, "--version"], capture_output=True)
    return b"open-mpi.org" in version.stdout
