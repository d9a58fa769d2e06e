"""The arithmetic of a one-bit round in fused kernels: one launch for each operation and model."""

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.parameters.blocks import Blocks, address_table
from consensus_opt.compression.parameters.model import Runs
from consensus_opt.compression.parameters.operations import MeanFactors, Operations
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.sample import MASKED, Sample
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES, FIRST_GAINS
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import start_copy_to_device

ROWS = 4
"""The blocks of a program: one for each of its warps, and so 8 values for each thread."""
OPTIONS = {"num_warps": 4, "enable_fp_fusion": False}


class FusedOperations(Operations):
    """Launches ``kernels.py``, for blocks that are ``is_addressable``.

    Messages have the layout of the plain operations, and update a reference bitwise as they do.
    Scales may differ in their last bit, because sums have another order.
    """

    def __init__(self, blocks: Blocks, part: Part) -> None:
        self.blocks = blocks
        self.rows = self._tiles = 0
        group = blocks.group
        table = []
        for numbers, sent in blocks.sections(part):
            length = len(numbers) // group
            table.append(
                (self._tiles, numbers.start // group, length, sent.start // group, part.bits)
            )
            self._tiles += -(-length // ROWS)
            self.rows = sent.stop
        self._table = start_copy_to_device(np.array(table, np.int64), blocks.x.device)

    def tensors(self) -> list[Tensor]:
        return [self.blocks.lengths, self._table]

    def pack(self, reference: Tensor, gain: float, message: Tensor) -> None:
        self._launch(
            "pack",
            self.blocks.group,
            addresses=self.blocks.addresses,
            lengths=self.blocks.lengths,
            reference=reference,
            gain=float(gain),
            gains=_constant(FIRST_GAINS, message.device),
            message=message,
        )

    def average(
        self,
        owner: int | slice,
        received: Tensor,
        state: Tensor,
        gain: float,
        message: Tensor,
        residual: Tensor,
    ) -> None:
        self._launch(
            "average",
            1,
            lengths=self.blocks.lengths,
            owner=owner,
            received=received,
            senders=len(received),
            stride=received.stride(0) // BLOCK_BYTES,
            state=state,
            gain=float(gain),
            gains=_constant(FIRST_GAINS, message.device),
            message=message,
            residual=residual,
        )

    def keep(self, residual: Tensor, state: Tensor) -> None:
        self._launch("keep", 1, residual=residual, state=state)

    def apply_mean(
        self,
        reference: Tensor,
        message: Tensor,
        received: Tensor,
        factors: MeanFactors,
        may_apply: Tensor | None,
    ) -> None:
        numbers = {name: float(value) for name, value in factors._asdict().items()}
        self._apply(
            "apply_mean", received, may_apply, reference=reference, message=message, **numbers
        )

    def apply_gossip(
        self,
        reference: Tensor,
        message: Tensor,
        received: Tensor,
        weights: Sequence[Sequence[float]],
        correction: Tensor,
        strength: float,
        may_apply: Tensor | None,
    ) -> None:
        self._apply(
            "apply_gossip",
            received,
            may_apply,
            reference=reference,
            message=message,
            senders=len(weights),
            weights=_constant(tuple(weight for (weight,) in weights), message.device),
            correction=correction,
            strength=float(strength),
        )

    def _apply(self, name: str, received: Tensor, may_apply: Tensor | None, **others: Any) -> None:
        device = received.device
        self._launch(
            name,
            self.blocks.group,
            addresses=self.blocks.addresses,
            lengths=self.blocks.lengths,
            received=received,
            stride=received.stride(0) // BLOCK_BYTES,
            may_apply=_constant((True,), device, torch.bool)
            if may_apply is None
            else may_apply.to(device),
            **others,
        )
        torch.autograd.graph.increment_version(self.blocks.x.rows)  # as an operation in place does

    def _launch(self, name: str, members: int, **arguments: Any) -> None:
        """Run a kernel on so many members of each group."""
        layout = {"table": self._table, "ranges": len(self._table), "group": self.blocks.group}
        if self.rows:
            launch(name, self._tiles * members, layout | arguments, self.blocks.x)


class FusedSample(Sample):
    """Reads the same sample in one launch, from parameters that are ``is_addressable``."""

    def __init__(self, x: Buckets, runs: Runs, weights: Tensor) -> None:
        self._x = x
        places = [(i, range(start, start + length)) for i, start, length in runs]
        self._addresses = address_table(x, places, len(weights))
        self._weights = weights

    def read(self) -> Tensor:
        out = torch.empty_like(self._weights)
        if count := len(out):
            tensors = {"addresses": self._addresses, "weights": self._weights, "out": out}
            programs = -(-count // (ROWS * BLOCK))
            launch("sample", programs, tensors | {"count": count, "masked": MASKED}, self._x)
        return out


def launch(name: str, programs: int, arguments: dict[str, Any], x: Buckets) -> None:
    """Run a kernel on the parameters' device, on its current stream."""
    kernel = getattr(import_module(f"{__package__}.kernels"), name)  # it imports Triton
    with torch.cuda.device_of(x.rows[0]):  # type: ignore[no-untyped-call]
        kernel[(programs,)](**arguments, ROWS=ROWS, **OPTIONS)


@cache
def _constant(
    values: tuple[float, ...], device: torch.device, dtype: torch.dtype = torch.float32
) -> Tensor:
    return torch.tensor(values, dtype=dtype, device="cpu").to(device)
