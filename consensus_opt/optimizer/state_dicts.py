"""How the state of rounds is stored in the state dict of an optimizer."""

from __future__ import annotations

import json
from itertools import chain
from typing import Any

import numpy as np

from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.state_dict.format import without_tensors

KEY = "consensus"
"""Where the wrapper's own state lies in ``state_dict()``, and in its first parameter group."""


def with_rounds(inner: dict[str, Any], rounds: Rounds) -> dict[str, Any]:
    """Return the inner optimizer's state dict with the state of rounds, and no NumPy numbers."""
    own = rounds.save()
    if not inner.get("param_groups"):
        return {**inner, KEY: own}
    groups = [{name: _plain(value) for name, value in g.items()} for g in inner["param_groups"]]
    carried = without_tensors(own)
    if rounds.context.inventory.is_named:
        carried["names"] = _names(rounds)
    groups[0][KEY] = json.dumps(carried, default=float)
    return {**inner, "param_groups": groups, KEY: own}


def take_carried(optimizer: Any) -> dict[str, Any] | None:
    """Remove the state of rounds from the first group of a loaded optimizer, and return it."""
    text = optimizer.param_groups[0].pop(KEY, None) if optimizer.param_groups else None
    return None if text is None else json.loads(text)


def in_own_order(state: dict[str, Any], rounds: Rounds) -> dict[str, Any]:
    """Reorder groups that were saved with the same names in another order: torch goes by order."""
    groups = state.get("param_groups") or [{}]
    before, now = json.loads(groups[0].get(KEY, "{}")).get("names", []), _names(rounds)
    if before == now or list(map(sorted, before)) != list(map(sorted, now)):
        return state
    ordered = [dict(group) for group in groups]
    for group, old, new in zip(ordered, before, now, strict=True):
        # torch.distributed.checkpoint has put names in place of numbers, in the current order.
        is_numbered = all(isinstance(each, int) for each in group["params"])
        for key in group.keys() & {"params", "param_names"} if is_numbered else ():
            by_name = dict(zip(old, group[key], strict=True))
            group[key] = [by_name[name] for name in new]
    return state | {"param_groups": ordered}


def reassign(carried: dict[str, Any], rounds: Rounds) -> None:
    """Give each parameter its own state, where a bare optimizer has loaded it in another order."""
    before, now = list(chain(*carried.get("names", []))), list(chain(*_names(rounds)))
    if before != now and sorted(before) == sorted(now):
        inner = rounds.context.engine.optimizer
        held = [p for group in inner.param_groups for p in group["params"]]
        saved = zip(before, held, strict=True)
        loaded = {name: inner.state.pop(p) for name, p in saved if p in inner.state}
        inner.state.update({p: loaded[n] for n, p in zip(now, held, strict=True) if n in loaded})


def _names(rounds: Rounds) -> list[list[str]]:
    """Return the names of each group's parameters."""
    inventory, groups = rounds.context.inventory, rounds.context.engine.optimizer.param_groups
    held = inventory.named((p for group in groups for p in group["params"]), private=True)
    names = {id(p): name for name, p in held.items()}
    return [[names[id(p)] for p in group["params"]] for group in groups]


def _plain(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return value.item() if isinstance(value, (np.generic, np.ndarray)) and not value.ndim else value
