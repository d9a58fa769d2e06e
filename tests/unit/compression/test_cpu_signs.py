"""The CPU kernels of one-bit messages, against the plain operations."""

import platform
from pathlib import Path

import pytest
import torch
from torch import Tensor

from consensus_opt.compression.parameters import cpu_signs as kernels
from consensus_opt.compression.parameters import self_check
from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.operations import MeanFactors, Operations, advance
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import (
    BLOCK,
    BLOCK_BYTES,
    clear_padding,
    decode,
    encode,
)
from consensus_opt.transports.buckets import Buckets
from tests.support.cpu_kernels import build_portable, flushing_subnormals, needs_kernels

pytestmark = needs_kernels


def hard_blocks() -> tuple[Tensor, Tensor]:
    """Return blocks of all magnitudes, with zeros, outliers and padding, and their lengths."""
    values = torch.randn(4, 276, BLOCK)
    values[1, :, ::7], values[1, ::2, 1::7], values[1, ::9] = 0.0, -0.0, 0.0
    values[2] **= 5
    if platform.machine() == "x86_64":  # only the order of the sum decides their sign
        values[3, :, 128:] = -values[3, :, torch.randperm(128)]
    values = (values * 2.0 ** torch.arange(-150.0, 126)[:, None]).nan_to_num_().view(-1, BLOCK)
    lengths = torch.full((len(values),), float(BLOCK))
    lengths[::5] = torch.arange(len(lengths[::5]))
    return clear_padding(values, lengths), lengths


def compare(bits: int) -> None:
    values, lengths = hard_blocks()
    is_dense, reference = torch.rand(len(values)) < 0.5, torch.randn_like(values)
    results = []
    for write, move in (kernels._encode, kernels._advance), (encode, advance):
        messages = torch.zeros(2, bits * len(values), BLOCK_BYTES, dtype=torch.uint8)
        write(values, lengths, 1.3, messages[0])
        write(values.flip(0), lengths.flip(0), 1, messages[1], is_dense)
        moved = reference * values
        changes = [move(moved, *messages, is_pair, 0.3) for is_pair in (True, False)]
        results.append([messages, torch.stack([moved, *changes]).view(torch.int32)])
    for found, expected in zip(*results, strict=True):
        assert torch.equal(found, expected)
    for received in messages[0], messages[:, bits:], messages.view(2, 3, -1, BLOCK_BYTES):
        found, expected = kernels._decode(received, bits), decode(received, bits)
        assert torch.equal(found.view(torch.int32), expected.view(torch.int32))


@pytest.fixture
def no_fallback(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    for name in "encode", "decode", "advance":
        monkeypatch.setattr(kernels, name, None)
    return monkeypatch


@pytest.mark.usefixtures("no_fallback")
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_the_kernels_have_the_bits_of_the_plain_operations(bits: int, flushes: bool) -> None:
    with flushing_subnormals(flushes):
        compare(bits)


def test_cpus_without_avx2_get_the_same_bits(
    tmp_path: Path, no_fallback: pytest.MonkeyPatch
) -> None:
    no_fallback.setattr(kernels, "SOURCE", build_portable(kernels.SOURCE, tmp_path))
    compare(2)


@pytest.mark.skipif(platform.machine() != "x86_64", reason="elsewhere torch adds in another order")
def test_scales_round_as_those_of_the_plain_operations() -> None:
    """Another order of a sum would change about one scale in 50,000."""
    lengths = torch.full((20_000,), float(BLOCK))
    messages = torch.empty(2, len(lengths), BLOCK_BYTES, dtype=torch.uint8)
    values = torch.randn(len(lengths), BLOCK)
    values[::2, 0] = 0
    for _ in range(40):
        kernels._encode(values.mul_(1.01), lengths, 1.0, messages[0])
        encode(values, lengths, 1.0, messages[1])
        assert torch.equal(*messages)


@pytest.mark.filterwarnings("error")
def test_they_pass_the_self_check_and_serve_all_of_a_round(no_fallback: pytest.MonkeyPatch) -> None:
    no_fallback.delenv("CONSENSUS_OPT_KERNELS", raising=False)
    self_check.has_kernels.cache_clear()
    blocks = Blocks(Buckets([torch.zeros(9)]), 1)
    assert type(self_check.operations_for(blocks, Part())) is kernels.CpuOperations


@pytest.mark.parametrize("strength", [0.0, 0.5, 1.0, 0.3])
@pytest.mark.parametrize(("group", "bits"), [(1, 1), (5, 1), (1, 4), (5, 2)])
def test_a_round_in_the_parameters_own_memory_has_the_bits_of_the_plain_operations(
    group: int, bits: int, strength: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = hard_blocks()[0].flatten()
    values[1000:1003] = torch.tensor([torch.inf, -torch.inf, torch.nan])
    results = []
    for kind in Operations, kernels.CpuOperations:
        memory = values.clone()  # it has gaps between the parameters, which must not change
        blocks = Blocks(Buckets([memory[1:8], memory[9:777], memory[800:-5]]), group)
        reference = torch.linspace(-1, 1, blocks.count * BLOCK).view(-1, BLOCK)
        reference[::2] = 0
        operations = kind(blocks, Part(number=5, total=8, size=7, bits=bits))
        message = torch.empty(operations.rows, BLOCK_BYTES, dtype=torch.uint8)
        operations.pack(reference, 1.5, message)
        received = message.roll(3, 0).view(group, -1, BLOCK_BYTES)
        operations.apply_mean(reference, message, received, MeanFactors(0.3, strength), None)
        assert memory._version > 0
        results.append([message, reference.view(torch.int32), memory.view(torch.int32)])
        monkeypatch.setattr(Blocks, "read", None)  # the kernels make no copy
    for expected, found in zip(*results, strict=True):
        assert torch.equal(found, expected)
