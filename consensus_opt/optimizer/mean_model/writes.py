"""Detects the user's writes to the mean model, so that nothing is undone silently (C11)."""

import math
import sys
from warnings import warn

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.optimizer.mean_model.modes import Adapters, Modes
from consensus_opt.optimizer.mean_model.snapshot import Snapshot
from consensus_opt.transports.tensors import local
from consensus_opt.worker.parameters import Inventory

_SUM_ERROR = 1e-5
"""A bound on the relative rounding error of a mean over some hundred ranks in fp32."""


class MeanModelWatch:
    """Compares the tensors that snapshots will restore with the mean model, in training mode."""

    def __init__(
        self, inventory: Inventory, modes: Modes, adapters: Adapters, *snapshots: Snapshot
    ) -> None:
        self._inventory = inventory
        self._modes = modes
        self._snapshots = snapshots
        self._merged = {id(p) for layer in adapters.merged for p in layer.parameters()}
        self._before = self._checksums()
        self._buffers = {name: b.clone() for name, b in self._float_buffers().items()}

    def warn(self) -> None:
        """Warn of changes since this object was made."""
        if sys.is_finalizing():
            return
        with self._modes.training():
            changed = self._changed()
        if changed:
            warn(
                f"{len(changed)} tensors of the mean model were changed after optimizer.eval() or "
                f"inside averaged() ({', '.join(changed[:3])}), and this worker's own values now "
                "replace them. To keep a change, such as loaded weights, make it after "
                "optimizer.train(); to change nothing, call model.eval()",
                stacklevel=1,
            )

    def _changed(self) -> list[str]:
        """Return the names of the tensors that have changed.

        Buffers that differ only by rounding are left out: a script may average equal buffers again.
        """
        now = self._checksums()
        both = [key for key in now if key in self._before]
        names = [key[0] for key in both if _differs(now[key], self._before[key], key[1])]
        buffers = self._float_buffers() if names else {}
        return [name for name in names if not _is_close(buffers.get(name), self._buffers.get(name))]

    def _float_buffers(self) -> dict[str, Tensor]:
        buffers = {id(b) for model in self._inventory.models for b in model.buffers()}
        named = self._inventory.named(self._watched(), private=True).items()
        return {
            n: local(t).detach() for n, t in named if id(t) in buffers and t.is_floating_point()
        }

    def _watched(self) -> list[Tensor]:
        """Return what is restored, without caches, observers, and what other optimizers write."""
        skipped = {key for later in self._snapshots[-1].later for key in later.values}
        for module in (*model.modules() for model in self._inventory.models):
            observes = type(module).__module__.startswith("torch.ao.quantization")
            for name, buffer in module.named_buffers(recurse=False):
                if observes or name in module._non_persistent_buffers_set:
                    skipped.add(id(buffer))
        skipped -= set(map(id, self._inventory.engine.parameters()))
        skipped |= self._merged
        found = [
            tensor for snapshot in self._snapshots for tensor, _, _ in snapshot.values.values()
        ]
        found += [weight for weight in self._inventory.engine.weights() if weight.requires_grad]
        return [tensor for tensor in found if id(tensor) not in skipped and local(tensor).numel()]

    @torch.no_grad()
    def _checksums(self) -> dict[tuple[str, torch.dtype], float]:
        """Return a checksum of each tensor, or its norm if a change of mode may round it."""
        rounded = set(map(id, self._modes.written))
        found = {
            (name, t.dtype): _norm(local(t)) if id(t) in rounded else checksum(t)
            for name, t in self._inventory.named(self._watched(), private=True).items()
        }
        return {key: value.item() for key, value in found.items()}  # sync after all are queued


def _norm(tensor: Tensor) -> Tensor:
    return tensor.abs().double().square_().sum().sqrt()


def _is_close(now: Tensor | None, before: Tensor | None) -> bool:
    if now is None or before is None or now.shape != before.shape:
        return False
    tolerance = max(_SUM_ERROR, 4 * torch.finfo(now.dtype).eps)
    return torch.allclose(now.double(), before.to(now).double(), tolerance, 0.0, equal_nan=True)


def _differs(value: float, before: float, dtype: torch.dtype) -> bool:
    if isinstance(value, int):
        return value != before
    return not math.isclose(value, before, rel_tol=4 * torch.finfo(dtype).eps)
