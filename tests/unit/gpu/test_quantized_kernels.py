"""The kernels of quantized gradients: interpreted, compiled, and on the simulated GPU."""

import os
import sys
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from consensus_opt.compression.gradients import fused, self_check
from consensus_opt.compression.gradients.codec import BLOCK, Codec, row_bytes
from consensus_opt.compression.gradients.columns import Run
from consensus_opt.compression.gradients.fused import FusedCodec
from consensus_opt.compression.gradients.self_check import codec_for
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.unit.gpu.test_kernels import CPU, use_triton

KERNELS = "encode", "average", "decode"
SIZE = 300 * BLOCK
MATRICES = (
    Run(64 + 3 * BLOCK, 40 * BLOCK, columns=100, origin=64, size=5030),
    Run(64, 3 * BLOCK, columns=100, origin=64, size=5030),
    Run(5100, 900),
    Run(6128, 70, columns=1000, origin=6000, size=2000),
    Run(8000, 3000, columns=3000, origin=8000, size=3000),
    Run(11000, 2000, columns=9, origin=11000, size=2000),
    Run(13001 + 64, 2309, columns=256, origin=13001, size=3141, gap=64),
    Run(13001 + 512, 640, columns=256, origin=13001, size=3141, gap=192),
    Run(17000, 900, columns=128, origin=17000, size=900),
    Run(18000, 1200, columns=130, origin=17900, size=1300),
)
"""Runs that begin and end inside rows, of wide, narrow and no columns, and two strips."""


def assert_same_bits(found: Tensor, expected: Tensor) -> None:
    assert torch.equal(found.isnan(), expected.isnan())
    first, second = (t.masked_fill(t.isnan(), 0).view(torch.uint8) for t in (found, expected))
    assert torch.equal(first, second)


def hard_values(bits: int, dtype: torch.dtype, seed: int) -> Tensor:
    """Return blocks of every magnitude that fp32 has, of random bits, and of ties."""
    random = torch.Generator().manual_seed(seed)
    blocks = torch.randn(300, BLOCK, generator=random)
    blocks[:280] *= 2.0 ** torch.arange(-152.0, 128)[:, None]
    blocks[280:285] = torch.randint(-14, 15, (5, BLOCK), generator=random) / 2
    blocks[280:285, 0] = 2 ** (bits - 1) - 1
    blocks[::2, 1::7], blocks[::3, 2::7] = 0.0, -0.0
    blocks = blocks.to(dtype)
    blocks[285:].view(torch.uint8).random_(generator=random)
    return blocks.view(-1)


def exchange(codec: Codec, dtype: torch.dtype, senders: int) -> list[Tensor]:
    """Return the messages, residuals and decoded values of some senders and their owner."""
    residuals = torch.zeros(2, codec.blocks, BLOCK)
    residuals[:, ::4] = -0.0
    messages = torch.full((senders + 1, codec.rows + 3, row_bytes(codec.bits)), 99).byte()
    received, mean = messages[1:, 1:-2], messages[:1, 1:-2]
    for seed, message in enumerate(received):
        flat = hard_values(codec.bits, dtype, seed)
        if codec.column_scales:
            flat[: 280 * BLOCK] *= 2.0 ** -(torch.arange(280 * BLOCK) % (20 + seed))
        codec.encode(flat, residuals[0], message)
        codec.average(received[: seed + 1], residuals[1], mean[0])
    decoded = torch.full((2, SIZE), 5, dtype=dtype)
    codec.decode(received, decoded[0])
    codec.decode(mean, decoded[1])
    assert decoded._version or not codec.rows
    return [messages, residuals, decoded]


def compare(bits: int, runs: Any, *arguments: Any, shifted: bool = False) -> None:
    results = (exchange(kind(bits, runs, CPU, shifted), *arguments) for kind in (FusedCodec, Codec))
    for found, expected in zip(*results, strict=True):
        assert_same_bits(found, expected)


def compare_sums() -> None:
    flat = torch.randn(640, generator=torch.Generator().manual_seed(0))
    flat[0] = torch.inf
    sums = torch.ones(2, 2, dtype=torch.float64)
    for kind, own in zip((FusedCodec, Codec), sums, strict=True):
        message = torch.empty(10, row_bytes(4), dtype=torch.uint8)
        kind(4, [(0, 640)], CPU).encode(flat, torch.zeros(10, BLOCK), message, own)
    torch.testing.assert_close(*sums, rtol=1e-5, atol=0)


def compare_far_offsets(folder: Path) -> None:
    """Let values, rows and senders lie beyond 2^31, in sparse files of which little is touched."""

    def zeros(name: str, dtype: torch.dtype, *shape: int) -> Tensor:
        size = torch.Size(shape).numel()
        return torch.from_file(str(folder / name), True, size, dtype=dtype).view(shape)

    start, row = 2**31 + 5, 2**25 + 1
    flat = zeros("flat", torch.float16, start + 100)
    flat[start:] = torch.arange(100.0).sin()
    residual = zeros("residual", torch.float32, row + 2, BLOCK)
    received = zeros("received", torch.uint8, 2, row + 2, row_bytes(8))
    near = flat[start:].clone(), residual[row:].clone(), received[:, row:].clone()
    far = FusedCodec(8, [(start, 100)], CPU)
    far._runs.entries[0] = (0, start, 100, row, row, row, 0, 0, 0, 0)  # as if a long run came first
    for codec, (values, left, messages) in (
        (far, (flat, residual, received)),
        (Codec(8, [(0, 100)], CPU), near),
    ):
        codec.encode(values, left, messages[1])
        codec.average(messages[1:], left, messages[0])
        codec.decode(messages, values)
    for found, expected in zip(
        (flat[start:], residual[row:], received[:, row:]), near, strict=True
    ):
        assert_same_bits(found, expected)
    for file in folder.iterdir():
        file.unlink()


def interpret(_: int, scratch: Path) -> None:
    use_triton(is_interpreted=True)
    self_check.DEVICE_TYPE = "cpu"  # or it would check the CPU kernels
    assert self_check._difference(CPU) == ""
    compare_sums()
    compare_far_offsets(scratch)
    compare(4, [(700, 130), (3, 64), (67, 1), (90, 0), (101, 517), (9000, 1025)], torch.float32, 1)
    fused.ROWS = 512  # the interpreter's time goes with the number of programs
    for bits, (dtype, senders) in product((2, 4, 8), zip(ADDRESSABLE, (3, 2, 2), strict=True)):
        compare(bits, [(0, SIZE)], dtype, senders)
    fused.ROWS = 32
    for dtype, senders in zip(ADDRESSABLE, (3, 2, 1), strict=True):
        compare(4, MATRICES, dtype, senders, shifted=True)
    compare(2, MATRICES, torch.float32, 3, shifted=True)
    from consensus_opt.compression.gradients import kernels

    kernels.ROUNDER = 0.0  # as if a compiler had simplified the rounding away
    assert self_check._difference(CPU) == "message"


def test_kernels_give_the_bits_of_the_plain_codec(tmp_path: Path) -> None:
    run_ranks(1, interpret, tmp_path, timeout=400)


def compile_kernels(_: int, cache: Path) -> list[tuple[str, int, str]]:
    """Return the PTX of each variant that Triton makes for the self-check and for other calls."""
    use_triton(is_interpreted=False)
    os.environ["TRITON_CACHE_DIR"] = str(cache)
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import create_function_from_signature

    from consensus_opt.compression.gradients import kernels

    target, variants = GPUTarget("cuda", 80, 32), set[tuple[str, int, Any]]()
    backend = triton.compiler.make_backend(target)

    def note(name: str, _: int, given: dict[str, Any]) -> None:
        kernel = getattr(kernels, name)
        bind = create_function_from_signature(kernel.signature, kernel.params, backend)
        _, specialization, unknown = bind(**given, ROWS=fused.ROWS)
        assert not unknown
        variants.add((name, given.get("BITS", 0), tuple(specialization)))

    fused.launch = note
    for bits, dtype in product(self_check._BITS, ADDRESSABLE):
        shifted = bits != 8
        self_check._results(FusedCodec(bits, self_check._RUNS, CPU, shifted), dtype, CPU)
        exchange(FusedCodec(bits, MATRICES[:1], CPU, shifted), dtype, 1)
        exchange(codec := FusedCodec(bits, [(0, 13 * BLOCK)], CPU), dtype, 1)
        wide = torch.empty_strided((1, 13, row_bytes(bits)), (2**32, 0, 1), dtype=torch.uint8)
        codec.decode(wide, torch.empty(SIZE, dtype=dtype))
    found = []
    for name, bits, specialization in variants:
        kernel = getattr(kernels, name)
        types = dict(zip(kernel.arg_names, (kind for kind, _ in specialization), strict=True))
        constants = {"ROWS": fused.ROWS} | ({"BITS": bits} if bits else {})
        source = triton.compiler.ASTSource(kernel, types, constants)
        made = triton.compile(source, target, fused.OPTIONS)
        assert made.asm["cubin"]
        found.append((name, bits, made.asm["ptx"]))
    return found


def test_kernels_compile_once_for_an_a100_and_round_as_a_cpu_does(tmp_path: Path) -> None:
    (found,) = run_ranks(1, compile_kernels, tmp_path, timeout=400)
    expected = [*product(KERNELS, (2, 4, 8)), ("find_exponents", 0)]
    assert sorted(each[:2] for each in found) == sorted(expected)
    for name, _, ptx in found:
        assert ".target sm_80" in ptx
        assert not [word for word in ("fma.", ".ftz", "div.full", ".approx") if word in ptx], name
        assert name not in KERNELS[:2] or "0f4B400000" in ptx  # the compiler has kept ROUNDER


def use_on_a_side_stream(_: int) -> None:
    gpu = SimulatedGPU()
    for gpu.has_kernels in False, True:
        codec = codec_for(4, [Run(3, 700, 70, 3, 700), (900, 5)], DEVICE, column_scales=True)
        torch.cuda.set_stream(torch.cuda.Stream())  # it does not wait for the one before
        zeros = partial(torch.zeros, device=DEVICE)
        flat, residual, sums = zeros(1000), zeros(12, BLOCK), zeros(2, dtype=torch.float64)
        messages = zeros(3, 14, row_bytes(4), dtype=torch.uint8)
        before = gpu.log.copy()
        codec.encode(flat, residual, messages[0], sums)
        codec.average(messages[:2], residual, messages[2])
        codec.decode(messages[2:], flat)
    launches = sum(n for (_, kind, _), n in (gpu.log - before).items() if kind == "launch")
    assert 3 <= launches <= 5  # each of the three calls needs one
    assert {kind for _, kind, _ in gpu.log} == {"launch", "byte"}
    assert not gpu.races


def test_on_a_simulated_gpu_the_three_calls_take_five_launches_and_the_host_never_waits() -> None:
    run_ranks(1, use_on_a_side_stream)


@pytest.fixture
def without_triton(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    monkeypatch.setattr(self_check, "DEVICE_TYPE", "cpu")
    monkeypatch.setitem(sys.modules, "triton", None)
    self_check.has_kernels.cache_clear()
    yield monkeypatch
    self_check.has_kernels.cache_clear()


@pytest.mark.usefixtures("without_triton")
def test_fp64_strided_gradients_and_no_runs_need_no_kernel() -> None:
    compare(4, [(5, 0)], torch.float32, 2)
    for flat in hard_values(4, torch.float64, 0), hard_values(4, torch.float32, 0)[::2]:
        results = []
        for kind in FusedCodec, Codec:
            codec, message = kind(4, [(1, 640)], CPU), torch.zeros(1, 10, row_bytes(4)).byte()
            codec.encode(flat, torch.zeros(10, BLOCK), message[0])
            codec.decode(message, decoded := flat.repeat_interleave(2)[::2])
            results.append(decoded.contiguous())
        assert_same_bits(*results)


class LastBitOff(Codec):
    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        super().average(received, residual, message)
        residual.view(torch.int32)[-1, -1] ^= self.bits == 8


class WithoutSums(Codec):
    def encode(self, flat: Tensor, residual: Tensor, message: Tensor, sums: Any = None) -> None:
        super().encode(flat, residual, message)


class OverflowsInFp16(Codec):
    def decode(self, received: Tensor, flat: Tensor) -> None:
        super().decode(received, wide := flat.float())
        flat.copy_(wide)


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        (FusedCodec, "ModuleNotFoundError.*triton"),
        (LastBitOff, "another residual"),
        (WithoutSums, "another quantization error"),
        (OverflowsInFp16, "another gradient"),
    ],
)
def test_kernels_that_fail_cause_one_warning_and_are_not_used(
    kind: Any, why: str, without_triton: pytest.MonkeyPatch
) -> None:
    without_triton.setattr(self_check, "FusedCodec", kind)
    with pytest.warns(UserWarning, match=f"kernels for quantized gradients.*{why}") as caught:
        assert {type(codec_for(bits, [(0, 9)], CPU)) for bits in (4, 8)} == {Codec}
    assert len(caught) == 1


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("switch", ["0", "1"])
def test_kernels_that_pass_are_used_unless_they_are_turned_off(
    switch: str, without_triton: pytest.MonkeyPatch
) -> None:
    without_triton.setattr(self_check, "FusedCodec", right := type("Right", (Codec,), {}))
    without_triton.setenv("CONSENSUS_OPT_KERNELS", switch)
    assert type(codec_for(4, [(0, 9)], CPU)) is (right if switch == "1" else Codec)
