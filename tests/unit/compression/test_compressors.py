"""Compressors of buckets against a matrix product, and a new one of the model under control."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
import torch

from consensus_opt import StackedTransport, controlled_streaming
from consensus_opt.compression.parameters import KINDS, Kind, ModelCompressor, compressor
from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.model import Probe
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.topology import Ring
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import Pipeline
from tests.support.noise import SGD, Run
from tests.support.problems import random_rows


@pytest.mark.parametrize("kind", [None, "fp16", "bf16", "int8"])
@pytest.mark.parametrize("is_gossip", [False, True])
def test_a_difference_is_the_average_minus_the_value(kind: str | None, is_gossip: bool) -> None:
    mixing, made, transport = Ring().mixing(5), compressor(kind, True), StackedTransport(5)
    weights = torch.tensor(mixing.weights).float() if is_gossip else torch.full((5, 5), 0.2)
    for step in range(3):  # error feedback compresses from its second message on
        rows = random_rows(5, 700) + 0.1 * step * random_rows(5, 700, seed=1)
        values = rows.to(made.dtype or rows.dtype, copy=True)
        out = values if made.dtype else torch.empty_like(values)
        Pipeline(
            [made.difference(transport, values, [mixing] if is_gossip else None, out)], 1
        ).wait()
        limit = {None: 1e-6, "fp16": 4e-3, "bf16": 3e-2, "int8": 2e-2}[kind]
        torch.testing.assert_close(out.float(), weights @ rows - rows, atol=limit, rtol=0)


class Exact(ModelCompressor):
    """Sends the blocks of a part in fp32, and so needs no reference."""

    block_values = 256
    block_bytes = 1024
    buffers = property(lambda _: [])
    in_flight = list
    drop_transfers = reset = lambda _: None

    def __init__(self, buffers: Any = ()) -> None: ...

    def probe(self, transport: Any, x: Any, *_: Any) -> Probe:
        return Probe(Blocks(x, 1).count, 1)

    def encode(self, transport: Any, x: Any, part: Any, mixing: Any) -> list[torch.Tensor]:
        self._transport = transport
        self._blocks = Blocks(x, 1)
        self._sent = [(at, self._blocks.read(at)) for at in self._blocks.chunks(part)]
        self._means = [torch.empty_like(values) for _, values in self._sent]
        return self._means

    def exchange(self) -> Iterator[Any]:
        for (_, values), mean in zip(self._sent, self._means, strict=True):
            yield self._transport.start_mean(values.flatten(-2), mean.flatten(-2))

    def apply(self, x: Any, strength: float, gate: Any) -> None:
        for (at, values), mean in zip(self._sent, self._means, strict=True):
            self._blocks.add(at, mean - values, strength * (1.0 if gate is None else float(gate)))


def test_a_compressor_under_control_is_one_class_and_one_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(KINDS, "exact", Kind(Exact))
    method = replace(controlled_streaming(target=3), compress="exact")
    last = Run(method, 4, SGD, [256 * 64]).train(80).records[-1]
    assert last.distance == pytest.approx(last.target, rel=0.25)
    assert 0.1 < last.share < 1
    assert last.bytes_sent == pytest.approx(last.share * 2 * 3 * 64 * 1024, rel=0.1)


def test_a_message_of_several_bits_has_one_layout_on_all_devices() -> None:
    """Workers on a CPU and on a GPU have to read each other's rows."""
    part = Part(bits=3)
    cpu, other = (
        list(Blocks(Buckets([torch.empty(1 << 21, device=device)]), 4).sections(part))
        for device in ("cpu", "meta")
    )
    assert len(cpu) > 2
    assert cpu == other
