"""The state of training that a newcomer needs, as JSON data and tensors, and never a pickle."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from consensus_opt.errors import RankMismatchError
from consensus_opt.transports.tensors import can_be_averaged, overwrite
from consensus_opt.worker.parameters import Inventory, Named

_CONTAINERS = {kind.__name__: kind for kind in (Counter, dict, list, tuple, set, bytes)}
PARTS = {"trainable": set, "groups": list, "order": dict, "optimizer": dict, "stateful": list}
"""The types of what :func:`state_of` returns beside the model's tensors."""


def state_of(optimizer: Any, stateful: Sequence[Any]) -> dict[str, Any]:
    """Return what a newcomer needs of a ``ConsensusOptimizer``, without copying a tensor."""
    tensors = _tensors(optimizer.workers.context.inventory)
    names = {id(tensor): name for name, tensor in tensors.items()}
    return {
        "tensors": tensors,
        "trainable": {name for name, tensor in tensors.items() if tensor.requires_grad},
        "groups": [[names.get(id(p)) for p in group["params"]] for group in optimizer.param_groups],
        "order": dict(optimizer.workers.context.order),
        "optimizer": optimizer.state_dict(),
        "stateful": [each.state_dict() for each in stateful],
    }


@torch.no_grad()
def load(state: dict[str, Any], optimizer: Any, stateful: Sequence[Any]) -> None:
    """Load what :func:`state_of` returned on another node.

    Its ``"tensors"`` are pairs of a name and values here, so that only one has to exist at a time.
    """
    tensors = _tensors(optimizer.workers.context.inventory)
    for names in state["groups"][len(optimizer.param_groups) :]:
        if unknown := [name for name in names if name not in tensors]:
            raise RankMismatchError(
                f"the running job has added the parameters {unknown}, which this node's model "
                "lacks; build the whole model before the loop, and pass it as model="
            )
        optimizer.inner.add_param_group({"params": [tensors[name] for name in names]})
    for each, own in zip(stateful, state["stateful"], strict=True):
        each.load_state_dict(own)
    optimizer.load_state_dict(state["optimizer"])
    for name, values in state["tensors"]:
        tensor = tensors.get(name)
        if tensor is not None and values.shape == tensor.shape:  # other buffers are caches
            overwrite(tensor, values)
            tensor.requires_grad_(name in state["trainable"])
    optimizer.train()  # a schedule-free optimizer was sent in its other mode


def _tensors(inventory: Inventory) -> Named:
    found = inventory.shared() | inventory.untrained() | inventory.buffers()
    return {name: tensor for name, tensor in found.items() if can_be_averaged(tensor)}


def encode(value: Any, tensors: list[Tensor]) -> Any:
    """Return a value as JSON data without its tensors, which are appended to the list."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, np.ndarray):
        return ["array", encode(torch.from_numpy(value.copy()), tensors)]
    if isinstance(value, Tensor):
        tensors.append(value.detach().to_dense())
        return ["sparse" if value.is_sparse else "tensor", len(tensors) - 1]
    for name, kind in _CONTAINERS.items():
        if isinstance(value, kind):
            items: Any = value.items() if isinstance(value, dict) else value
            return [name, [encode(each, tensors) for each in items]]
    raise TypeError(
        f"a state_dict() holds a {type(value).__name__}, which cannot be sent to a node that "
        "joins; use an optimizer, and pass objects to steps(), whose state is tensors, arrays, "
        "numbers, strings, and lists and dicts of them"
    )


def decode(outline: Any, tensor_at: Callable[[int], Tensor]) -> Any:
    """Invert :func:`encode`; ``tensor_at`` returns the tensor at a position of its list."""
    if not isinstance(outline, list):
        return outline
    name, content = outline
    if name in ("tensor", "sparse"):
        tensor = tensor_at(content)
        return tensor.to_sparse(1) if name == "sparse" else tensor
    if name == "array":
        return decode(content, tensor_at).numpy()
    kind: Any = _CONTAINERS[name]
    items = [decode(each, tensor_at) for each in content]
    return kind(dict(items) if issubclass(kind, dict) else items)
