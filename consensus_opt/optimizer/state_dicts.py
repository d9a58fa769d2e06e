"""How the method's state is stored in the state dict of an optimizer."""

import json
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, SupportsIndex

import numpy as np
from torch import Tensor
from torch.utils._pytree import register_pytree_node, tree_map_only

from consensus_opt.migrations.state_dicts import Saved, completed
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.saved_state import without_checksums
from consensus_opt.worker.saved_state import warn_of_loss, without_tensors
from consensus_opt.worker.worker import Worker

KEY = "consensus"
"""Where the wrapper's own state lies in ``state_dict()``, and in its first parameter group."""
_CARRIER = "compressed by"


class Entry(dict[str, Any]):
    """The method's state, as a dict whose ``items()`` have the same keys at any time.

    ``torch.distributed.checkpoint`` loads what ``items()`` shows, and fails if a key was not saved.
    So ``items()`` shows only keys that every release always saves, and the key ``_CARRIER`` carries
    the whole state in a tuple. A tuple is saved and loaded as a whole, so no two workers' states
    are mixed.
    """

    shard = ""  # the shard whose tensors this entry holds
    unloaded = ""  # the value under _CARRIER, until a load replaces it
    # Further keys of "history" that a periodic method shows, to load folders of earlier releases.
    tensors: tuple[str, ...] = ()

    def shown(self) -> dict[str, Any]:
        """Return the values that ``torch.distributed.checkpoint`` loads."""
        names = "version", "rounds", "exchanges", "workers", "worker", "clock", "period", "moved"
        history = "gradients", "loss", "drift", _CARRIER, *self.tensors
        return {n: self[n] for n in names} | {"history": {n: self["history"][n] for n in history}}

    def keys(self) -> Any:
        return self.shown().keys()

    def items(self) -> Any:
        shown = self.shown()
        if isinstance(shown["history"][_CARRIER], str):
            shown["history"][_CARRIER] = tree_map_only(Tensor, Tensor.cpu, dict(self)), self.shard
        return shown.items()

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        if int(protocol) < 4:  # as torch.save has it; weights_only=True reads no class of ours
            return OrderedDict, (list(super().items()),)
        return Entry, (dict(self),), vars(self)


def _rebuilt(values: Iterable[Any], context: Any) -> Entry:
    entry = Entry(zip(context[0], values, strict=True))
    vars(entry).update(context[1])
    return entry


register_pytree_node(Entry, lambda e: (list(e.values()), (list(e), dict(vars(e)))), _rebuilt)


def unpacked(own: Saved, carried: Saved | None, worker: Worker) -> Saved:
    """Return the method's state, also if ``torch.distributed.checkpoint`` has loaded it.

    ``own`` is the entry under ``KEY``, and ``carried`` the result of :func:`take_carried`.
    """
    value = own["history"][_CARRIER]
    if not isinstance(value, str):  # tensors of another shard would corrupt this one
        return dict(value[0] if value[1] == _shard(worker) else without_tensors(value[0]))
    if isinstance(own, Entry) and own.unloaded and value is not own.unloaded:  # an earlier folder
        if isinstance(worker, Rounds) and worker.state.compressors and not own.tensors:
            warn_of_loss("the error-feedback state", "convert this folder with dcp_to_torch_save")
        own = own.shown()
    return completed(own, carried)


def _shard(worker: Worker) -> str:
    return f"{worker.context.shards.rank} of {worker.context.shards.size}"


def with_own_state(inner: dict[str, Any], worker: Worker) -> dict[str, Any]:
    """Return the inner optimizer's state dict with the method's state, and no NumPy numbers."""
    own = Entry(worker.save())
    own.shard = _shard(worker)
    own.unloaded = own["history"][_CARRIER]
    if not worker.context.method.adds_differences:
        own.tensors = tuple(n for n in ("kept", "outer", "compressed") if own["history"][n])
    if not inner.get("param_groups"):
        return {**inner, KEY: own}
    groups = [{name: _plain(value) for name, value in g.items()} for g in inner["param_groups"]]
    carried = without_tensors(own)
    if worker.context.inventory.is_named:
        carried["names"] = _names(worker)
    groups[0][KEY] = json.dumps(carried, default=float)
    return {**inner, "param_groups": groups, KEY: own}


def without_entry(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state dict in which only the first group carries the method's state, as text.

    This is for a script under ``consensus-opt run``, which saves the workers' common model. The
    checksums of this worker's own weights are removed. With them, a resume would mistake the common
    model for a write of the script, and broadcast it.
    """
    state = {name: value for name, value in state.items() if name != KEY}
    first, *others = state.get("param_groups") or [{}]
    if KEY not in first:
        return state
    text = json.dumps(without_checksums(json.loads(first[KEY])))
    return state | {"param_groups": [first | {KEY: text}, *others]}


def take_carried(optimizer: Any) -> Saved | None:
    """Remove the method's state from the first group of a loaded optimizer, and return it."""
    text = optimizer.param_groups[0].pop(KEY, None) if optimizer.param_groups else None
    return json.loads(text) if text else None


def restore_indices(state: dict[str, Any]) -> None:
    """Move what ``torch.distributed.checkpoint`` has put under "0" to the state of parameter 0."""
    held = state.get("state", {})
    for index in (key for group in state.get("param_groups", ()) for key in group["params"]):
        if isinstance(index, int) and str(index) in held:
            held[index] = held.get(index, {}) | held.pop(str(index))


def in_own_order(state: dict[str, Any], worker: Worker) -> dict[str, Any]:
    """Return the state with the parameters of each group in this optimizer's order.

    torch matches saved state to parameters by position. So groups that were saved with the same
    names in another order are reordered by name.
    """
    groups = state.get("param_groups") or [{}]
    before = json.loads(groups[0].get(KEY) or "{}").get("names", [])
    now = _names(worker)
    if before == now or list(map(sorted, before)) != list(map(sorted, now)):
        return state
    ordered = [dict(group) for group in groups]
    for group, old, new in zip(ordered, before, now, strict=True):
        # torch.distributed.checkpoint has put names in place of numbers, in the current order.
        if not all(isinstance(entry, int) for entry in group["params"]):
            continue
        for key in group.keys() & {"params", "param_names"}:
            by_name = dict(zip(old, group[key], strict=True))
            group[key] = [by_name[name] for name in new]
    return state | {"param_groups": ordered}


def reassign(carried: Saved, worker: Worker) -> None:
    """Give each parameter its own state, where a bare optimizer has loaded it in another order."""
    before = [*group for group in carried.get("names", [])]
    now = [*group for group in _names(worker)]
    if before != now and sorted(before) == sorted(now):
        inner = worker.context.engine.optimizer
        held = [p for group in inner.param_groups for p in group["params"]]
        saved = zip(before, held, strict=True)
        loaded = {name: inner.state.pop(p) for name, p in saved if p in inner.state}
        inner.state.update({p: loaded[n] for n, p in zip(now, held, strict=True) if n in loaded})


def _names(worker: Worker) -> list[list[str]]:
    """Return the names of each group's parameters."""
    groups = worker.context.engine.optimizer.param_groups
    held = worker.context.inventory.named((p for g in groups for p in g["params"]), private=True)
    names = {id(p): name for name, p in held.items()}
    return [[names[id(p)] for p in group["params"]] for group in groups]


def _plain(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return value.item() if isinstance(value, (np.generic, np.ndarray)) and not value.ndim else value
