"""``consensus-opt run``. It imports nothing of the package, so that it can start without torch."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import click

_SITE = str(Path(__file__).absolute().with_name("site"))
_OPTIONS = "PYTHON_CONSENSUS_OPT"
"""The deepspeed launcher exports this to all nodes, because its name begins with PYTHON."""
_NEW_STORES = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Without this variable, restarted ranks find the dead ranks' addresses in torchrun's store."""
_ISOLATED = re.compile(r"python[\d.]*( -[bBOPsu]+)* -[bBOPsu]*[EIS]")
"""Matches a Python with a flag that makes it ignore ``PYTHONPATH`` or ``sitecustomize``."""
_CHECK = """import sys
sys.path.insert(0, sys.argv[1])
sys.path = [path for path in sys.path if path]  # without the application's own modules
from consensus_opt.prefix.options import read_method
try:
    read_method(sys.argv[2])
except ValueError as error:
    sys.exit(f"consensus-opt: {error}")
"""


@click.command(
    short_help="Start an unedited training command with a method.",
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "--method",
    metavar="TEXT",
    help="A name or a call, such as auto, low_rank_gradients, 'dppf(period=4)' or "
    "'consensus_control(\"ring\")'.  [default: quantized_gradients]",
)
@click.option(
    "--total-steps",
    type=click.IntRange(1),
    metavar="N",
    help="Optimizer steps of the whole training, also those before a resume. DPPF, gossip and "
    "periods above 16 need them. "
    'The last one averages the workers, which "total_steps" in DeepSpeed\'s JSON does not.  '
    "[default: what Trainer, Lightning or DeepSpeed's scheduler says]",
)
@click.option(
    "--records",
    type=click.Path(dir_okay=False, writable=True),
    metavar="PATH",
    help="A file to which rank 0 appends what consensus-opt report draws.",
)
@click.option(
    "--keep-workers",
    type=click.Path(file_okay=False, writable=True),
    metavar="FOLDER",
    help="Save each worker's own weights there before the last step averages them, for "
    "consensus_opt.valley or an ensemble.",
)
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
@click.option(
    "--to-plain",
    is_flag=True,
    help="Do not train, but convert the ZeRO checkpoint from which COMMAND resumes, so that "
    "COMMAND can then resume without this prefix.",
)
@click.argument("command", nargs=-1, required=True)
def run(
    method: str | None,
    total_steps: int | None,
    records: str | None,
    keep_workers: str | None,
    replica_size: int | None,
    check_identical: bool,
    to_plain: bool,
    command: tuple[str, ...],
) -> None:
    """Run an unedited training COMMAND with a method of this package.

    Write it before a launcher or an application, or before python after mpirun and srun:

    \b
        consensus-opt run --method auto -- horovodrun -np 8 python train.py

    With auto, the nodes stay identical, and compress their gradients as far as the link needs.
    Without --method, they send the gradients in 4 bits.
    """  # noqa: D301
    options = f"replica-size={replica_size or 'auto'}"
    if not check_identical:
        options += ",check-identical=no"
    if to_plain:
        options += ",to-plain=yes"
    if method is not None:
        _check_method(method)
        options += f",method={_encoded(method)}"
    if total_steps is not None:
        options += f",total-steps={total_steps}"
    if records:
        options += f",records={_encoded_path(records)}"
    if keep_workers:
        if method is None:
            raise click.UsageError(
                "--keep-workers needs workers that differ, and without --method they stay "
                "identical; add --method dppf, or leave --keep-workers out."
            )
        options += f",keep-workers={_encoded_path(keep_workers)}"
    variables = _variables(options)
    program, *arguments = command
    if _ISOLATED.match(" ".join([Path(program).name, *arguments])):
        effect = "--method has no effect" if method else "Nothing is quantized"
        click.echo(f"consensus-opt: {effect} under python -E, -I or -S.", err=True)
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


def _check_method(text: str) -> None:
    """Exit if the text describes no method. A subprocess parses it, because parsing needs torch."""
    if text == "auto":  # the usual command need not wait seconds for that process
        return
    root = str(Path(__file__).absolute().parents[2])
    checked = subprocess.run([sys.executable, "-c", _CHECK, root, text], stdin=subprocess.DEVNULL)
    if checked.returncode:
        raise SystemExit(2)


def _encoded(text: str) -> str:
    """Encode a text in hexadecimal, because ssh, pdsh and srun interpret special characters."""
    return os.fsencode(text).hex()


def _encoded_path(path: str) -> str:
    return _encoded(os.path.abspath(os.path.expanduser(path)))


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
        _NEW_STORES: os.environ.get(_NEW_STORES, "1"),
    }
    for name in "GLOO_SOCKET_IFNAME", "CONSENSUS_OPT_PATIENCE":
        if os.environ.get(name):  # deepspeed and mpirun do not pass it on under its own name
            variables[f"{_OPTIONS}_{name.rpartition('_')[2]}"] = os.environ[name]
    return variables


def _needs_export_flags(program: str) -> bool:
    """Tell whether this is Open MPI's launcher, which exports only the variables that -x names."""
    if Path(program).stem not in ("mpirun", "mpiexec"):
        return False
    if "OMPI_MCA_mca_base_env_list" in os.environ:
        return False  # Open MPI refuses -x together with that list
    version = subprocess.run([program, "--version"], capture_output=True)
    return b"open-mpi.org" in version.stdout
