"""How gradients are cut in a large job: the numbers, the bytes, and their balance."""

from itertools import product

import numpy as np
import pytest
import torch

from benchmarks.common.shapes import Shapes, resnet50, values, vit_b
from consensus_opt.compression.gradients import codec
from consensus_opt.compression.gradients.columns import BLOCK, Run
from consensus_opt.compression.gradients.self_check import codec_for
from consensus_opt.gradient_sync.layout import Gradient, _partitions
from consensus_opt.gradient_sync.reference import Reference
from tests.unit.compression.test_codec import CPU, Sender
from tests.unit.compression.test_columns import unequal

MODELS = {
    "ResNet-50": resnet50(),
    "ViT-B": vit_b(),
    "LoRA of rank 16": [(16, 4096), (4096, 16)] * 8,
    "LoRA of rank 8": [(8, 4096), (4096, 8)] * 8,
    "8 experts": [(8, 2048, 1024), (8, 1024, 1000)],
    "32 experts": [(32, 512, 256)],
}


def runs_of(gradient: Gradient, ranks: int, owners: int) -> list[Run]:
    (partition,) = _partitions((gradient,), ranks, owners, column_scales=True)
    return [run for rank in range(ranks) for run in partition.runs(rank)]


def bits_by_rank_and_owner(shapes: Shapes, nodes: int, ranks: int) -> np.ndarray:
    """Return the size of each message with its padding, in bits per value of the whole model."""
    rows = []
    for number, shape in enumerate(shapes):
        gradient = Gradient.of(str(number), torch.empty(shape, device="meta"))
        runs = runs_of(gradient, ranks, nodes if nodes > 2 else 1)
        rows.append([run.blocks + run.header_rows for run in runs])
    return np.sum(rows, 0).reshape(ranks, -1) * 34 * 8 / values(shapes)


@pytest.mark.parametrize(("nodes", "ranks"), [(2, 8), (7, 3), (16, 8)])
@pytest.mark.parametrize("model", MODELS)
def test_messages_are_balanced_and_within_a_tenth_of_4_25_bits(
    model: str, nodes: int, ranks: int
) -> None:
    bits = bits_by_rank_and_owner(MODELS[model], nodes, ranks)
    assert 4.25 < bits.sum() < 1.1 * 4.25
    for shares in bits.sum(0), bits.sum(1):
        assert shares.max() < 1.05 * shares.mean()


def test_a_flat_shard_of_many_experts_counts_as_the_few_that_it_holds() -> None:
    experts = torch.empty(16, 512, 256, device="meta")
    assert Gradient.of("", experts, 2 * 512 * 256 + 5) == ("", 2 * 512 * 256 + 5, 256)


@pytest.mark.parametrize(("ranks", "owners"), [(2, 1), (1, 3), (3, 5), (8, 16)])
def test_the_runs_of_a_matrix_hold_each_of_its_blocks_once(ranks: int, owners: int) -> None:
    for rows, columns, rest in product((0, 1, 5, 33, 70), (9, 64, 100, 448), (0, 1, 64, 200)):
        size = rows * columns + rest
        runs = runs_of(Gradient(str(size), size, columns), ranks, owners)
        held = [run.position(np.arange(run.length)) for run in runs]
        assert np.array_equal(np.sort(np.concatenate(held)), np.arange(size))
        assert all(np.array_equal(each % BLOCK, np.arange(len(each)) % BLOCK) for each in held)


@pytest.mark.parametrize("make_codec", [codec.Codec, codec_for])
@pytest.mark.parametrize("size", [3 * 448, 448 + 70, 35 * 448 + 200])
def test_strips_give_the_numbers_of_the_reference(
    size: int, make_codec: type[codec.Codec], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(codec, "_CPU_ROWS", 19)
    runs = runs_of(Gradient("", size, 448), 2, 3)
    assert any(run.gap for run in runs)
    *senders, owner = (Sender(4, *runs, column_scales=True) for _ in range(4))
    for each in *senders, owner:
        each.codec = make_codec(4, runs, CPU, True)
    reference = Reference(size, 3, 4, 448)
    for step in range(2):
        own = [unequal(size, 448, 3 * step + node) for node in range(3)]
        mean = owner.average(*map(Sender.encode, senders, own, strict=True))
        assert torch.equal(owner.decode(own[0], mean), reference.mean(own))
