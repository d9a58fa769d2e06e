"""The C libraries export their kernels in a way that works with every compiler."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import torch

from consensus_opt.compression import checksums, cpu
from consensus_opt.compression.gradients import cpu_codec
from consensus_opt.compression.gradients import self_check as _self_check
from consensus_opt.compression.parameters import cpu_signs, self_check
from tests.support.cpu_kernels import build, needs_kernels

pytestmark = needs_kernels
COMPILERS = ["cc", *filter(shutil.which, ("clang", "clang-14", "clang-16"))]


@pytest.mark.parametrize(
    "source",
    [cpu_codec.SOURCE, cpu_signs.SOURCE, checksums._CHECKSUM_SOURCE],
    ids=["codec", "signs", "checksum"],
)
def test_each_kernel_is_an_ordinary_function(source: Path) -> None:
    """GCC exports a function with clones as an indirect one, and Clang 14 under another name."""
    symbols = subprocess.check_output(["nm", "-D", cpu._library(source)], text=True)
    kernels = re.findall(r"^KERNEL\((\w+)", source.read_text(), re.MULTILINE)
    assert kernels
    assert set(kernels) <= set(re.findall(r" T (\S+)", symbols))


@pytest.mark.slow
@pytest.mark.parametrize("compiler", COMPILERS)
def test_the_kernels_of_each_installed_compiler_pass_the_self_checks(
    compiler: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for kernels, check in (cpu_codec, _self_check), (cpu_signs, self_check):
        monkeypatch.setattr(kernels, "SOURCE", build(kernels.SOURCE, tmp_path, compiler))
        assert not check._difference(torch.device("cpu"))


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
@pytest.mark.parametrize("size", [2 << 16, (3 << 16) + 6])
def test_the_kernel_has_the_plain_checksum_of_any_bits(
    size: int, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ranks with and without the kernel compare their checksums."""
    values = torch.randint(-(2**31), 2**31, (size + 2,), dtype=torch.int32).view(torch.float32)[2:]
    values[:3] = torch.tensor([-0.0, torch.inf, torch.nan])
    values = values.view(dtype)
    (expected,) = checksums.checksum(values[None], batch=(1,))
    monkeypatch.delenv(cpu.SWITCH, raising=False)
    checksums._has_checksum_kernel.cache_clear()
    assert checksums._has_checksum_kernel()
    monkeypatch.setattr(checksums, "_plain_checksum", None)
    assert torch.equal(checksums.checksum(values), expected)
