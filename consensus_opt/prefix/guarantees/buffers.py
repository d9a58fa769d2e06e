"""DDP's rule for the buffers that are no running statistics: all ranks get rank 0's values.

DDP broadcasts them in every forward pass. Here the ranks compare a checksum in the background, and
send buffers only while they differ. Each checksum covers another section of a large buffer. A rank
that has written a buffer waits for the next checksums, so a write on all ranks has no such delay.
"""

from collections.abc import Container, Iterator
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.gradients.edits import version
from consensus_opt.compression.checksums import checksum
from consensus_opt.rounds.agreement.alignment import differing
from consensus_opt.rounds.agreement.handshake import common
from consensus_opt.rounds.parameters import Inventory, is_statistic
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import broadcast
from consensus_opt.transports.tensors import can_be_averaged, layout, local
from consensus_opt.transports.transport import Transport

_SECTION = 4096


def on_all_ranks(ranks: Transport, inventory: Inventory, ids: Container[int]) -> list[Tensor]:
    """Return those of these buffers that all ranks have alike, in one order; collective."""
    found = ((name, each) for name, each in inventory.buffers().items() if id(each) in ids)
    own = {f"{name}: {layout(each)}": each for name, each in found if can_be_averaged(each)}
    return [own[text] for text in common([ranks], own)]


class BroadcastBuffers:
    """The other buffers of an optimizer's models.

    Attributes:
        may_differ: Whether the latest checksums that all ranks have read were different.
    """

    def __init__(self, inventory: Inventory) -> None:
        self.may_differ = False
        self._inventory = inventory
        self._models = 0
        self._modules: list[Any] = []
        self._is_shared: dict[tuple[int, str], bool] = {}  # by module and name
        self._turn = 0
        self._versions: list[tuple[int, int]] = []
        self._was_written = True

    def _slots(self) -> Iterator[tuple[tuple[int, str], Tensor]]:
        """Yield the buffers anew each time, because modules replace them and register more."""
        models = self._inventory.models
        if self._models != len(models):
            self._models = len(models)
            self._modules = list(torch.nn.ModuleList(models).modules())
        for number, module in enumerate(self._modules):
            for name, buffer in module._buffers.items():
                key = number, name
                if key not in self._is_shared:
                    is_counter = name == "num_batches_tracked"
                    self._is_shared[key] = not (is_counter or is_statistic(module, name))
                if self._is_shared[key] and buffer is not None:
                    yield key, buffer

    def take_new_write(self) -> bool:
        """Tell whether the script has written a buffer since the last call, but not before that."""
        versions = [(id(each), version(each)) for _, each in self._slots()]
        is_written = versions != self._versions
        is_new = is_written and not self._was_written
        self._versions = versions
        self._was_written = is_written
        return is_new

    def checksum(self) -> Tensor | int:
        """Return a checksum of the next section of each buffer, on their device."""
        self._turn += 1
        sections = []
        for _, buffer in self._slots():
            if buffer.numel() and can_be_averaged(buffer):
                values = local(buffer).data.reshape(-1)
                start = self._turn % -(-len(values) // _SECTION) * _SECTION
                section = values[start : start + _SECTION]
                sections.append(torch.view_as_real(section) if section.is_complex() else section)
        if not sections:
            return 0
        device = sections[0].device
        return checksum(torch.cat([each.to(device).flatten() for each in sections]))

    def broadcast(self, ranks: Transport) -> None:
        """Give all ranks rank 0's values of the buffers that differ; collective.

        From then on the checksum leaves out those that are rank-local, or have no common shape.
        """
        slots = dict(self._slots())
        shared = on_all_ranks(ranks, self._inventory, set(map(id, slots.values())))
        known = set(map(id, shared))
        self._is_shared |= {key: False for key, each in slots.items() if id(each) not in known}
        unequal = differing(shared, [ranks])
        # A cache that an evaluation has built can be written only in inference mode.
        with torch.inference_mode(any(each.is_inference() for each in unequal)):
            broadcast(ranks, Buckets([local(each).data for each in unequal]))
