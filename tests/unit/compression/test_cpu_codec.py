"""The CPU kernels of quantized gradients, against the plain operations."""

import shutil
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch._subclasses.fake_tensor import FakeTensorMode

from consensus_opt.cli import doctor
from consensus_opt.compression import cpu
from consensus_opt.compression.gradients import cpu_codec as module
from consensus_opt.compression.gradients import self_check
from consensus_opt.compression.gradients.codec import BLOCK, Codec, row_bytes
from consensus_opt.compression.gradients.columns import Run
from consensus_opt.compression.gradients.cpu_codec import SOURCE, CpuCodec
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from tests.support.cpu_kernels import build_portable, flushing_subnormals, needs_kernels
from tests.support.preload import FORKED
from tests.support.thoroughness import examples
from tests.unit.gpu.test_quantized_kernels import SIZE, assert_same_bits, exchange, hard_values

CPU = torch.device("cpu")
FORMATS = (4, True), (4, False), (8, False), (2, True), (2, False)
pytestmark = needs_kernels


def compare(bits: int, shifted: bool, runs: Any, dtype: torch.dtype, senders: int) -> None:
    expected = exchange(Codec(bits, runs, CPU, shifted), dtype, senders)
    codec = CpuCodec(bits, runs, CPU, shifted)
    codec._chunks = None  # the plain operations would fail
    for found, each in zip(exchange(codec, dtype, senders), expected, strict=True):
        assert_same_bits(found, each)


@st.composite
def layouts(draw: st.DrawFn) -> list[Run]:
    """Draw some gradients, and in any order up to two runs of each."""
    edges = sorted(draw(st.sets(st.integers(0, SIZE), min_size=2, max_size=8)))
    runs = []
    for origin, stop in pairwise(edges):
        size = stop - origin
        columns = min(size, draw(st.sampled_from([0, 1, 3, 63, 64, 65, 192, 1000, SIZE])))
        first, cut, last = sorted(draw(st.integers(origin, stop)) for _ in range(3))
        runs += [Run(a, b - a, columns, origin, size) for a, b in ((first, cut), (cut, last))]
    return draw(st.permutations(runs))


@examples(60)
@given(st.sampled_from(FORMATS), layouts(), st.sampled_from(ADDRESSABLE), st.integers(1, 5))
def test_any_runs_get_the_bits_of_the_plain_operations(
    form: tuple[int, bool], runs: list[Run], dtype: torch.dtype, senders: int
) -> None:
    compare(*form, runs, dtype, senders)


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("dtype", ADDRESSABLE)
@pytest.mark.parametrize("form", FORMATS)
def test_all_magnitudes_get_them_whether_the_cpu_flushes_or_not(
    form: tuple[int, bool], dtype: torch.dtype, flushes: bool
) -> None:
    runs = [Run(at, 320, 80, at, 320) for at in range(0, SIZE, 320)]
    with flushing_subnormals(flushes):
        compare(*form, runs, dtype, 3)


@pytest.mark.parametrize("form", FORMATS)
def test_tiny_residuals_count_as_in_the_plain_operations(form: tuple[int, bool]) -> None:
    """Blocks without zeros take a shorter loop, down to some size and ratio of their values."""
    powers = torch.cartesian_prod(torch.arange(-126.0, 60, 2), torch.arange(0.0, 130, 3)).double()
    flat = (1 + torch.rand(len(powers), BLOCK)) * 2 ** (powers[:, :1] - powers[:, 1:])
    flat[:, 0] = 2 ** powers[:, 0]
    residual = torch.randn_like(flat) * 2 ** (powers[:, :1].clamp(min=0) - 129)
    runs = [Run(at, BLOCK, 2, at, BLOCK) for at in range(0, flat.numel(), BLOCK)][::5]
    results = []
    for kind in CpuCodec, Codec:
        codec, left = kind(form[0], runs, CPU, form[1]), residual[::5].float()
        message = torch.empty(codec.rows, row_bytes(codec.bits), dtype=torch.uint8)
        codec.encode(flat.float().view(-1), left, message)
        results.append(torch.cat([message.view(-1), left.view(torch.uint8).view(-1)]))
    assert torch.equal(*results)


@pytest.mark.parametrize("form", FORMATS)
def test_sums_are_those_of_the_plain_operations(form: tuple[int, bool]) -> None:
    flat = torch.randn(50, 100) * 2.0 ** -(torch.arange(100) % 20)
    flat[40, 0] = torch.inf
    runs = Run(0, 3000, 100, 0, 3000), Run(3000, 2000)
    sums = torch.ones(2, 2, dtype=torch.float64)
    for kind, own in zip((CpuCodec, Codec), sums, strict=True):
        codec = kind(form[0], runs, CPU, form[1])
        message = torch.empty(codec.rows, row_bytes(codec.bits), dtype=torch.uint8)
        codec.encode(flat.view(-1), torch.zeros(codec.blocks, BLOCK), message, own)
    torch.testing.assert_close(*sums, rtol=1e-5, atol=0)


@pytest.mark.slow
def test_cpus_without_avx2_get_the_same_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SOURCE", build_portable(SOURCE, tmp_path))
    for form in FORMATS:
        for dtype in ADDRESSABLE:
            compare(*form, [Run(3, SIZE - 9, 70, 0, SIZE)], dtype, 3)


def test_what_the_kernels_cannot_address_goes_to_the_plain_operations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "call", None)
    for flat in hard_values(4, torch.float64, 0), hard_values(4, torch.float32, 0)[::2]:
        results = []
        for kind in CpuCodec, Codec:
            codec, message = kind(4, [(1, 640)], CPU), torch.zeros(1, 10, row_bytes(4)).byte()
            codec.encode(flat, torch.zeros(10, BLOCK), message[0])
            codec.decode(message, decoded := flat.repeat_interleave(2)[::2])
            results.append(decoded.contiguous())
        assert_same_bits(*results)
    with FakeTensorMode():
        message = torch.zeros(10, row_bytes(4), dtype=torch.uint8)
        CpuCodec(4, [(0, 640)], CPU).encode(torch.zeros(640), torch.zeros(10, BLOCK), message)


@pytest.mark.parametrize("sizes", [(639, 10, 10), (640, 9, 10), (640, 10, 9)])
def test_tensors_that_are_too_short_never_reach_the_kernels(
    sizes: tuple[int, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "call", None)
    values, blocks, rows = sizes
    message = torch.zeros(rows, row_bytes(4), dtype=torch.uint8)
    with pytest.raises(RuntimeError, match=r"size|shape"):
        CpuCodec(4, [(0, 640)], CPU).encode(torch.ones(values), torch.ones(blocks, BLOCK), message)


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    monkeypatch.delenv("CONSENSUS_OPT_KERNELS", raising=False)
    self_check.has_kernels.cache_clear()
    yield monkeypatch
    self_check.has_kernels.cache_clear()


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("switch", "kind", "state"), [("1", CpuCodec, "works"), ("0", Codec, "off")]
)
def test_the_kernels_serve_unless_they_are_turned_off_and_doctor_says_so(
    switch: str, kind: type, state: str, unchecked: pytest.MonkeyPatch
) -> None:
    unchecked.setenv(*FORKED, "")
    unchecked.setenv("CONSENSUS_OPT_KERNELS", switch)
    assert type(self_check.codec_for(4, [(0, 9)], CPU)) is kind
    assert doctor.cpu_kernels(200).state == state


def test_a_library_of_another_source_is_not_found(tmp_path: Path) -> None:
    for name, ending in ("same", ""), ("edited", "\n"):
        (folder := tmp_path / name).mkdir()
        shutil.copy(cpu._library(SOURCE), folder)
        (source := folder / SOURCE.name).write_text(SOURCE.read_text() + ending)
        assert cpu.is_built(source) == (name == "same")


def test_a_library_that_does_not_load_causes_a_warning(
    tmp_path: Path, unchecked: pytest.MonkeyPatch
) -> None:
    source = Path(shutil.copy(SOURCE, tmp_path))
    cpu._library(source).write_text("as if it had been built for another CPU")
    unchecked.setattr(module, "SOURCE", source)
    with pytest.warns(UserWarning, match="kernels for quantized gradients do not work on cpu"):
        assert type(self_check.codec_for(4, [(0, 9)], CPU)) is Codec
