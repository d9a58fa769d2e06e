"""Running statistics, such as BatchNorm's: their common values, and their repair after a NaN.

Training does not read them, so each rank keeps its own. Their mean travels in the background, as a
difference from the last mean. So statistics that never change, as of a frozen layer, stay exact.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from consensus_opt.prefix.guarantees.buffers import on_all_ranks
from consensus_opt.prefix.guarantees.channel import Channel, Connect, Message
from consensus_opt.rounds.parameters import Inventory, is_statistic
from consensus_opt.transports.tensors import bits_of, has_mean
from consensus_opt.transports.transport import Transport


class _Slot(NamedTuple):
    """The place of a buffer, which ``module.to()`` and scripts may fill with another tensor."""

    module: Any
    name: str
    size: int

    def buffer(self) -> Tensor | None:
        """Return the buffer, unless it has changed its size or cannot be written."""
        try:
            found: Tensor | None = self.module._buffers[self.name]  # faster than getattr
        except KeyError, AttributeError:  # TorchScript raises the latter
            return None
        is_usable = found is not None and found.numel() == self.size and not found.is_inference()
        return found if is_usable else None


class Statistics:
    """The running statistics that all ranks have in one optimizer's models; collective to make.

    Attributes:
        own: This rank's values after its latest training pass, if it has any.
    """

    def __init__(self, inventory: Inventory, ranks: Transport, connect: Connect) -> None:
        found = {
            id(buffer): _Slot(module, name, buffer.numel())
            for module in nn.ModuleList(inventory.models).modules()
            for name, buffer in module.named_buffers(recurse=False)
            if is_statistic(module, name) and has_mean(buffer) and buffer.numel()
        }
        self._slots = slots = [found[id(each)] for each in on_all_ranks(ranks, inventory, found)]
        self._sizes = [each.size for each in slots]
        self._channel = Channel(connect) if slots else None
        self._message: Message | None = None
        self._common: Tensor | None = None
        self.own: Tensor | None = None
        if slots:
            own = self._read()
            neutral = [own.new_full([each.size], each.name.endswith("var")) for each in slots]
            self._healthy = torch.where(own.isfinite(), own, torch.cat(neutral))
            self.own = own  # under DDP, the first training pass has come already
            # Unit vectors and scales have no valid mean, so they get rank 0's values.
            has_means = [each.name.endswith(("running_mean", "running_var")) for each in slots]
            is_mean = np.repeat(has_means, self._sizes)
            self._is_mean = torch.from_numpy(is_mean)
            self._share = torch.from_numpy(np.where(is_mean, 1 / ranks.size, ranks.rank == 0))

    def _read(self) -> Tensor:
        """Return all values in one vector, in fp32 or wider; a missing buffer counts as zeros."""
        buffers = [slot.buffer() for slot in self._slots]
        device = next((each.device for each in buffers if each is not None), torch.device("cpu"))
        values = torch.cat(
            list(map(partial(_as_vector, device), buffers, self._sizes, strict=True))
        ).detach()
        return values.to(torch.promote_types(values.dtype, torch.float32))

    def note(self) -> None:
        """Take the present values as those of the training, and not of the script's writing."""
        if self._channel is not None:
            self.own = self._read()

    def repair(self) -> None:
        """Replace each value that is not finite by the one that it had in the last call."""
        if not self._slots:
            return
        own = self._read()
        is_finite = own.isfinite()
        self._healthy = torch.where(is_finite, own, self._healthy.to(own))
        if own.is_cpu and is_finite.all():
            return
        found = zip(self._slots, self._healthy.split_with_sizes(self._sizes), strict=True)
        pairs = [(b.data, part) for slot, part in found if (b := slot.buffer()) is not None]
        if pairs:
            torch._foreach_copy_([b for b, _ in pairs], [part.view(b.shape) for b, part in pairs])
        self.note()

    def send(self, waits: bool) -> None:
        """Receive the last mean, and start the next one; collective."""
        self.receive()
        self.repair()
        if self._channel is not None:
            self._message = self._channel.start_sum(self._healthy, self._own_share)
        if waits:
            self.receive()

    def follow_load(self) -> None:
        """Form the mean of loaded values, which rounds as it does in a new job; collective."""
        self.receive()
        self._common = None
        self.note()
        self.send(waits=True)

    def _own_share(self, own: Tensor) -> Tensor:
        difference = own if self._common is None else own - self._common.to(own)
        return (difference * self._share.to(own)).nan_to_num_(0.0, 0.0, 0.0)

    def receive(self) -> None:
        """Wait for the mean in flight, if there is one."""
        if self._message is not None:
            change = self._message()
            self._message = None
            self._common = change if self._common is None else self._common + change

    def close(self) -> None:
        """Give up the mean in flight, and keep the last one."""
        self._message = None
        if self._channel is not None:
            self._channel.close()

    def restart(self, connect: Connect) -> None:
        """Begin anew, because the ranks have sent different numbers of messages; collective."""
        self.close()
        if self._channel is not None:
            self._channel = Channel(connect)
        self._common = None

    def common_values(self, of_ranks: Sequence[Tensor] = ()) -> list[tuple[Tensor, Tensor]]:
        """Return each buffer that the script has not written, with its common values.

        Those are the mean of the ``own`` values of all ranks if these are given, or else the last.
        """
        common = self._mean_of(of_ranks) if of_ranks else self._common
        if common is not None and not common.isfinite().all():
            common = self._common
        if common is None or self.own is None:
            return []
        own = self._read()
        is_same = (bits_of(own) == bits_of(self.own.to(own))).cpu().split_with_sizes(self._sizes)
        found = zip(self._slots, common.split_with_sizes(self._sizes), is_same, strict=True)
        return [
            (buffer, values.view(buffer.shape))
            for slot, values, same in found
            if (buffer := slot.buffer()) is not None and buffer.is_contiguous() and same.all()
        ]

    def _mean_of(self, of_ranks: Sequence[Tensor]) -> Tensor:
        """Leave out what a bad batch has spoiled; equal values stay exact."""
        values = torch.stack(list(of_ranks)).double().nan_to_num_(torch.nan, torch.nan, torch.nan)
        return torch.where(self._is_mean, values.nanmean(0), values[0]).to(of_ranks[0])


def _as_vector(device: torch.device, buffer: Tensor | None, size: int) -> Tensor:
    if buffer is None:
        return torch.zeros(size, device=device)
    is_ready = buffer.ndim == 1 and buffer.device == device
    return buffer if is_ready else buffer.data.to(device).reshape(-1)
