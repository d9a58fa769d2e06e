"""Which backends work on this node, and how to install the others.

Importing a backend can write to the terminal or hang, so each one is imported in a subprocess,
with a timeout.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from typing import NamedTuple

from consensus_opt.compression.cpu import is_built
from consensus_opt.compression.gradients import cpu_codec
from consensus_opt.compression.parameters import cpu_signs

BACKENDS = {
    "torch": (
        "import torch.distributed as backend",
        "'built with ' + ', '.join("
        "b for b in ('gloo', 'nccl', 'mpi') if getattr(backend, f'is_{b}_available')())",
        "pip install torch, a build with distributed support",
    ),
    "mpi4py": (
        "import mpi4py; mpi4py.rc.initialize = False; from mpi4py import MPI",
        "'uses ' + MPI.Get_library_version().splitlines()[0].split(',')[0]",
        "apt-get install openmpi-bin libopenmpi-dev && pip install mpi4py",
    ),
    "horovod": (
        "import horovod.torch as backend",
        "'built with ' + ', '.join("
        "b for b in ('mpi', 'gloo', 'nccl', 'cuda') if getattr(backend, f'{b}_built')())",
        "HOROVOD_WITH_PYTORCH=1 HOROVOD_WITH_GLOO=1 pip install --no-build-isolation horovod "
        "(torch needs a compiler set to C++20: in a clone, make engines)",
    ),
    "deepspeed": (
        "import deepspeed; from deepspeed.accelerator import get_accelerator",
        "'runs on ' + get_accelerator()._name",
        "DS_BUILD_OPS=0 pip install --no-build-isolation 'consensus-opt[deepspeed]'",
    ),
}
"""For each package: code that imports it, an expression for its build options, and a remedy.

The remedy says how to install the package.
"""
_CHECK_KERNELS = """import torch, warnings
from consensus_opt.compression.gradients import self_check as gradients
from consensus_opt.compression.parameters import self_check as one_bit
warnings.simplefilter("error", UserWarning)
found = all(each.has_kernels(torch.device("cpu")) for each in (gradients, one_bit))"""
_BUILD_KERNELS = (
    "install GCC or Clang, and then in this package's source folder: "
    "pip install --force-reinstall --no-deps ."
)
_PREFIX = "consensus-opt found "


class Status(NamedTuple):
    """The status of a backend: it "works", is "missing" or "optional", or is there and "broken"."""

    package: str
    state: str
    details: str


def examine(timeout: float) -> Iterator[Status]:
    """Check this node; each backend gets ``timeout`` seconds to load."""
    for package, (load, built, remedy) in BACKENDS.items():
        try:
            installed = version(package)
        except PackageNotFoundError:
            yield Status(package, "optional", f"not installed; only if your job uses it: {remedy}")
            continue
        works, details = run(f"{load}\nfound = {built}", timeout)
        if works:
            yield Status(package, "works", f"{installed}, {details}")
        else:
            yield Status(package, "broken", f"{details}; reinstall it: {remedy}")
    yield cpu_kernels(timeout)


def cpu_kernels(timeout: float) -> Status:
    """Tell whether the codecs use their kernels on this CPU; they may also be turned "off"."""
    name = "cpu-kernels"
    plain = "the codecs use plain operations"
    if not (is_built(cpu_codec.SOURCE) and is_built(cpu_signs.SOURCE)):
        return Status(name, "missing", f"{plain}; {_BUILD_KERNELS}")
    works, details = run(_CHECK_KERNELS, timeout)
    if not works:
        return Status(name, "broken", f"{details}; {_BUILD_KERNELS}")
    if details == "False":
        return Status(name, "off", f"{plain}; unset CONSENSUS_OPT_KERNELS")
    return Status(name, "works", "the codecs use them; CONSENSUS_OPT_KERNELS=0 turns them off")


def run(code: str, timeout: float) -> tuple[bool, str]:
    """Run code that sets ``found`` in a subprocess, and kill its process group afterwards.

    Return whether it finished, and ``found`` or else the error.
    """
    with subprocess.Popen(
        [sys.executable, "-c", f"{code}\nprint({_PREFIX!r} + str(found), flush=True)"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
        start_new_session=True,
    ) as process:
        try:
            output, errors = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            return False, f"does not load within {timeout:g} s (see --timeout)"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if _PREFIX in output:
        return True, output.split(_PREFIX, 1)[1].splitlines()[0]
    return False, (errors.strip() or f"ended with status {process.returncode}").splitlines()[-1]
