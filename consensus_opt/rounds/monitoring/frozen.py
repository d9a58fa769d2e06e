"""Finds frozen weights that come to differ, as when each worker merges its own ReLoRA adapter.

No round averages frozen weights. So each header has a sketch of a few of them (a projection on one
number), which the ranks compare.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from consensus_opt.transports.tensors import has_mean, in_memory_order, start_copy_to_host
from consensus_opt.worker.handshake import Header
from consensus_opt.worker.parameters import Inventory, Named

_TENSORS, _VALUES = 8, 256
"""A sketch covers ``_TENSORS`` tensors, and ``_VALUES`` values of each."""
_ROUNDING = 2.0
"""Sketches may differ by this many units in the last place, as undoing a merge leaves behind."""
type _Slot = tuple[Mapping[str, Tensor | None], str]
"""A dict and a key under which a parameter is looked up each time: scripts and FSDP replace it."""


class FrozenWeights:
    """The frozen weights of one optimizer's model, without those that may be a moving average."""

    def __init__(self) -> None:
        self._trained: Named | None = None
        self._slots: dict[str, _Slot] = {}
        self._first: dict[str, Callable[[], Tensor]] = {}  # a sample from when it was found

    def tensors(self, inventory: Inventory, names: Iterable[str] | None = None) -> Named:
        """Return this rank's shards of the named weights, or of all, if they are still frozen."""
        slots = {name: self._slots[name] for name in names or self._slots}
        found: Any = ((name, holder.get(key)) for name, (holder, key) in slots.items())
        return {name: getattr(p, "ds_tensor", p) for name, p in found if _is_frozen(inventory, p)}

    def start_sketch(self, inventory: Inventory, trained: Named, clock: int) -> Callable[[], float]:
        """Start this step's sketch, and return a function that waits for it, in any thread.

        The sketch is 0 if the sampled weights have not changed since they were first seen. So
        weights that have differed from the start stay each rank's own, as under plain DDP.
        """
        if trained is not self._trained:
            self._trained = trained
            self._slots = _find(inventory, trained)
            found = self.tensors(inventory).items()
            self._first = {name: self._first.get(name) or _sample(p) for name, p in found}
        if not self._first:
            return float
        names = random.Random(clock).sample(list(self._first), min(_TENSORS, len(self._first)))
        pairs = [(self._first[n], _sample(t)) for n, t in self.tensors(inventory, names).items()]

        def sketch() -> float:
            if all(torch.equal(first(), now()) for first, now in pairs):
                return 0.0
            return _in_last_places([now() for _, now in pairs])

        return sketch


def have_parted(headers: Iterable[Header]) -> bool:
    """Tell from the headers of ranks with the same shard whether their frozen weights differ."""
    found = [header for header in headers if header.frozen]
    if len({header.clock for header in found}) != 1:
        return False
    sketches = [header.frozen for header in found]
    return max(sketches) - min(sketches) > _ROUNDING


def _is_frozen(inventory: Inventory, parameter: Tensor | None) -> bool:
    if parameter is None or parameter.requires_grad or id(parameter) in inventory.foreign:
        return False
    return has_mean(parameter) and not parameter.is_meta


def _find(inventory: Inventory, trained: Named) -> dict[str, _Slot]:
    """Return where to look up each frozen weight.

    A shape is left out unless more tensors of it are frozen than not. Such frozen tensors may be a
    moving average of the trained ones, which the mean model averages.
    """
    holders: list[Mapping[str, Tensor | None]] = [inventory.shared()]
    if inventory.models:
        holders = [module._parameters for module in inventory.models[0].modules()]
    slots = {id(p): (holder, key) for holder in holders for key, p in holder.items()}
    named = inventory.named(p for holder in holders for p in holder.values() if p is not None)
    frozen = {name for name, p in named.items() if _is_frozen(inventory, p)} - trained.keys()
    shapes = {name: getattr(p, "ds_shape", None) or p.shape for name, p in named.items()}
    surplus = Counter(shapes[name] for name in frozen)
    surplus.subtract(shapes[name] for name in named.keys() - frozen)
    return {name: slots[id(named[name])] for name in sorted(frozen) if surplus[shapes[name]] > 0}


def _sample(tensor: Tensor) -> Callable[[], Tensor]:
    values = in_memory_order(tensor).reshape(-1)
    stride = len(values) // _VALUES | 1  # an odd one reaches different columns
    return start_copy_to_host(values[::stride][:_VALUES].clone())


def _in_last_places(samples: list[Tensor]) -> float:
    """Project the values on a fixed direction, and divide that by their rounding error."""
    least = torch.finfo(torch.float32).eps
    errors = torch.cat(
        [sample.double() * max(torch.finfo(sample.dtype).eps, least) for sample in samples]
    )
    values = torch.cat([sample.double() for sample in samples])
    direction = torch.arange(len(values), dtype=torch.float64, device="cpu").square().sin()
    return float(direction @ values / errors.norm())
