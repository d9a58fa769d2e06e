"""Error feedback: what quantization has dropped from each gradient, to be sent with the next."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.gradients.codec import BLOCK
from consensus_opt.transports.tensors import is_capturing


def refuse_capture(device: torch.device) -> None:
    """Raise if a new bucket is to be set up inside a CUDA graph."""
    if is_capturing(device):
        raise RuntimeError(
            "a CUDA graph is captured with new buckets, and each replay would reset their "
            "residuals; train 11 steps before the capture, also after loading a checkpoint"
        )


@dataclass(eq=False)
class _Buffer:
    """The residuals of one bucket, in the order of its message.

    ``rows[s][g]`` is the number of blocks that the gradient ``names[g]`` has in slice ``s``.
    """

    names: list[str]
    rows: list[list[int]]
    values: Tensor

    def by_name(self) -> dict[str, Sequence[Tensor]]:
        """Return the residuals of each gradient, as one view for each slice."""
        runs = torch.split(self.values, [count for each in self.rows for count in each])
        return {name: runs[i :: len(self.names)] for i, name in enumerate(self.names)}


class Residuals:
    """The residuals of one quantization on this rank, by the names of the gradients.

    Several threads may use it, but not for the same gradient.

    Args:
        saved: The result of :meth:`save`.
        lasts: Whether the residuals must carry over to the next step. If not, they may be created
            during the capture of a CUDA graph, each replay of which then resets them.
    """

    def __init__(self, saved: Sequence[Any] = (), lasts: bool = True) -> None:
        self._lasts = lasts
        self._buffers: dict[str, _Buffer] = {}
        for text, values in saved:
            names, rows, held = json.loads(text)
            own = values.to("cpu", copy=True)  # the stream that uses them has to allocate them
            self._buffers |= dict.fromkeys(held, _Buffer(names, rows, own))

    @torch.inference_mode(False)
    def of_bucket(self, names: list[str], rows: list[list[int]], device: torch.device) -> Tensor:
        """Return the residuals of a bucket, as one tensor with a row for each block.

        ``rows[s][g]`` is the number of blocks of the gradient ``names[g]`` in slice ``s``. If the
        bucket is new, each gradient's residuals are copied from the bucket that held it before.
        """
        earlier = {self._buffers.get(name) for name in names}
        same = self._buffers.get(names[0]) if len(earlier) == 1 else None
        if same and (same.names, same.rows, same.values.device) == (names, rows, device):
            return same.values
        if self._lasts:
            refuse_capture(device)
        values = torch.zeros(sum(map(sum, rows)), BLOCK, dtype=torch.float32, device=device)
        buffer = _Buffer(names, rows, values)
        sources = {each: each.by_name() for each in earlier if each is not None}
        for name, targets in buffer.by_name().items():
            found = sources[self._buffers[name]][name] if name in self._buffers else ()
            if list(map(len, found)) == list(map(len, targets)):  # a parameter may have grown
                for target, source in zip(targets, found, strict=True):
                    target.copy_(source)
            self._buffers[name] = buffer
        return values

    def names(self) -> set[str]:
        return set(self._buffers)

    def take(self, name: str) -> Sequence[Tensor]:
        """Remove a gradient's residuals, and return those of each slice; none if it has none."""
        buffer = self._buffers.pop(name, None)
        return () if buffer is None else buffer.by_name()[name]

    def put(self, name: str, slices: list[Tensor]) -> None:
        """Keep a gradient's residuals for its next bucket."""
        self._buffers[name] = _Buffer([name], [[len(each)] for each in slices], torch.cat(slices))

    def save(self) -> list[Any]:
        """Return copies on the CPU, each with a text that says which gradients it holds."""
        saved = []
        for buffer in dict.fromkeys(self._buffers.values()):
            held = [name for name in buffer.names if self._buffers.get(name) is buffer]
            text = json.dumps([buffer.names, buffer.rows, held])
            saved.append([text, buffer.values.to("cpu", copy=True)])
        return saved


class ErrorFeedback(NamedTuple):
    """The residuals of the two quantizations in an exchange."""

    sent: Residuals  # of the shard that this rank sends
    means: Residuals  # of the mean that it sends back, with more than two nodes
