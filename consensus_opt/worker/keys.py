"""The keys that tell which parameter a saved value belongs to.

A key has the form ``"POSITION (SHAPE) (STRIDES) = NAME"``. The name is missing if it is unknown.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor

from consensus_opt.transports.tensors import local
from consensus_opt.worker.parameters import Inventory

type Values = dict[int, Any]
"""Per-parameter values, by the ``id`` of the parameter."""


class Keys:
    """Finds a parameter by its name; where that is unknown, by its position in the optimizer.

    ``unknown`` collects the loaded keys for which there is no parameter.
    """

    def __init__(self, inventory: Inventory) -> None:
        self._held = {inventory.positions[name]: p for name, p in inventory.shared().items()}
        self._positions = inventory.positions if inventory.is_named else {}
        self._names = {i: f" = {name}" for name, i in self._positions.items()}
        self.unknown: set[str] = set()

    def save_positions(self, positions: Collection[int]) -> list[str]:
        """Return a key for each of these positions in the optimizer, with the parameter's name."""
        return [f"{i}{self._names.get(i, '')}" for i in sorted(positions) if i in self._held]

    def load_positions(self, keys: Iterable[str]) -> frozenset[int]:
        """Return the present positions of the parameters that ``save_positions`` has listed."""
        return frozenset(map(self._position, keys))

    def save(self, values: Values) -> dict[str, Any]:
        """Return the values by the keys of their parameters, instead of by ``id``."""
        return {self._key(i, p): values[id(p)] for i, p in self._held.items() if id(p) in values}

    def _key(self, position: int, parameter: Tensor) -> str:
        shard = local(parameter)
        return f"{position} {tuple(shard.shape)} {shard.stride()}{self._names.get(position, '')}"

    def load(self, saved: Mapping[str, Any]) -> Values:
        """Return copies of saved values by parameter, in the memory format that it has now."""
        values: Values = {}
        for key, value in saved.items():
            parameter = self._held.get(self._position(key))
            tuples = re.findall(r"\((.*?)\)", key)[:2]
            shape, strides = (tuple(map(int, re.findall(r"\d+", text))) for text in tuples)
            if parameter is None or local(parameter).shape != shape:
                self.unknown.add(key)
            else:
                values[id(parameter)] = _reordered(value, strides, local(parameter))
        return values

    def _position(self, key: str) -> int:
        return self._positions.get(key.partition(" = ")[2], int(key.partition(" ")[0]))


def _reordered(value: Any, strides: Sequence[int], parameter: Tensor) -> Any:
    """Copy a saved value, and convert it from the memory order ``strides`` to the parameter's."""
    if isinstance(value, dict):
        return {name: _reordered(each, strides, parameter) for name, each in value.items()}
    if not isinstance(value, Tensor):
        return value
    axes = range(parameter.dim())
    before = sorted(axes, key=strides.__getitem__, reverse=True)
    now = sorted(axes, key=parameter.stride().__getitem__, reverse=True)
    if before == now or not 0 < parameter.numel() <= value.numel():
        return value.clone()
    shaped = value.reshape(*(parameter.shape[axis] for axis in before), -1)
    return shaped.permute(*map(before.index, now), -1).reshape(value.shape).clone()
