"""What the tests of the CPU kernels share. In CI those tests fail if the kernels are missing."""

import ast
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from consensus_opt.compression import cpu

ROOT = Path(__file__).parents[2]
_ARE_BUILT = all(map(cpu.is_built, (ROOT / "consensus_opt").rglob("*.c")))
needs_kernels = pytest.mark.skipif(
    not (_ARE_BUILT or os.environ.get("CI")), reason="tools/kernels.sh builds the CPU kernels"
)


def build_portable(source: Path, folder: Path) -> Path:
    """Return a copy of a C file with a library that has no variant for newer CPUs."""
    return build(source, folder, "cc", "-DPORTABLE")


def build(source: Path, folder: Path, *compiler: str) -> Path:
    """Return a copy of a C file with a library that this command has built as setup.py does."""
    assignments = [
        n for n in ast.parse((ROOT / "setup.py").read_text()).body if hasattr(n, "targets")
    ]
    (flags,) = (ast.literal_eval(n.value) for n in assignments if n.targets[0].id == "FLAGS")
    copy = Path(shutil.copy(source, folder))
    options = f"-I{Path(cpu.__file__).parent}", "-shared", "-fPIC", *flags
    subprocess.run([*compiler, *options, copy, "-o", cpu._library(copy)], check=True)
    return copy


@contextmanager
def flushing_subnormals(flushes: bool) -> Iterator[None]:
    torch.set_flush_denormal(flushes)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
