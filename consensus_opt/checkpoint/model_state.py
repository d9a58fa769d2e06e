"""Prepares a model's state dict for a worker's file, and loads it back into a model.

A tensor that does not train and is bitwise identical on all workers is saved only once: in the
workers' files its hash replaces it. Everything else is written, regardless of ``requires_grad``.
"""

import copy
import hashlib
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from consensus_opt.transports.transport import Transport
from consensus_opt.worker import handshake
from consensus_opt.worker.parameters import WRAPPERS

type State = dict[str, Any]
_OMITTED = "frozen tensor, saved once for all workers: "
_SMALL = 1024
"""Bytes up to which omitting a tensor is not worth it."""


def common(state: State, transport: Transport, keep: Iterable[Tensor] = ()) -> dict[str, int]:
    """Return by name the fingerprints of tensors that are identical on all ranks; collective.

    Names and shapes may differ between workers. The tensors of ``keep`` are never in the result, so
    each worker saves them in its own file.
    """
    kept = {tensor.data_ptr() for tensor in keep}
    own = {
        name: fingerprint(name, value)
        for name, value in state.items()
        if _is_dense(value) and value.nbytes > _SMALL and value.data_ptr() not in kept
    }
    everywhere = set(handshake.common(transport.levels(), map(str, own.values())))
    return {name: number for name, number in own.items() if str(number) in everywhere}


def omit(state: State, fingerprints: Mapping[str, int]) -> State:
    """Return a copy of a state dict with placeholders for the tensors of these fingerprints."""
    state = copy.copy(state)  # with the versions of the modules, which are an attribute
    for name, number in fingerprints.items():
        if fingerprint(name, state.get(name)) == number:
            state[name] = f"{_OMITTED}{number}"
    return state


def omit_from_optimizer(saved: State, fingerprints: Mapping[str, int]) -> State:
    """Like :func:`omit`, for an optimizer's state dict whose tensors have just been hashed.

    The fingerprints are not checked again, because hashing takes as long as writing.
    """
    placeholders = {name: f"{_OMITTED}{number}" for name, number in fingerprints.items()}
    return into_optimizer(saved, of_optimizer(saved) | placeholders) if placeholders else saved


def omitted(state: State) -> list[str]:
    """Return the names of the tensors that :func:`omit` has left out."""
    return [k for k, v in state.items() if isinstance(v, str) and v.startswith(_OMITTED)]


def fill(state: State, source: State) -> list[str]:
    """Put the omitted tensors back from ``source``, in place.

    Return the names of the tensors that ``source`` lacks, or has with other values.
    """
    names = _match(state, source)
    wrong = []
    for name in omitted(state):
        placeholder, state[name] = state[name], source.get(names[name])
        if placeholder != f"{_OMITTED}{fingerprint(name, state[name])}":
            wrong.append(name)
    return wrong


def of_optimizer(saved: State) -> State:
    """Return the per-parameter state of an optimizer's state dict, flat, by ``"INDEX.KEY"``."""
    held = {index: entry for index, entry in saved.get("state", {}).items() if type(entry) is dict}
    return {f"{index}.{key}": value for index in held for key, value in held[index].items()}


def into_optimizer(saved: State, values: State) -> State:
    """Return an optimizer's state dict with other values; the reverse of :func:`of_optimizer`."""
    held = {
        index: {key: values[f"{index}.{key}"] for key in entry} if type(entry) is dict else entry
        for index, entry in saved.get("state", {}).items()
    }
    return saved | {"state": held} if held else saved


def load_into(model: nn.Module, state: State) -> None:
    """Load a state dict strictly, whichever wrappers the model had; buffers take its shapes."""
    resize_buffers(model, state)
    model.load_state_dict(renamed(state, model))


def resize_buffers(model: nn.Module, state: State) -> None:
    """Resize the buffers that had grown, or were no longer None, when they were saved."""
    device = next((parameter.device for parameter in model.parameters()), None)
    owners = {
        f"{prefix}.{name}".lstrip("."): (module, name, buffer)
        for prefix, module in model.named_modules()
        for name, buffer in module._buffers.items()
    }
    for key, found in _match(owners, state).items():
        (module, name, buffer) = owners[key]
        saved = state.get(found)
        if not isinstance(saved, Tensor):
            continue
        if buffer is None:
            setattr(module, name, saved.to(device, copy=True))
        elif not is_lazy(buffer) and buffer.shape != saved.shape:
            setattr(module, name, saved.to(buffer, copy=True))


def renamed(state: State, model: nn.Module) -> State:
    """Return a state dict with the names that its entries have in this model."""
    current = model.state_dict()
    names = _match(state, current)
    if state.keys() == set(names.values()):
        return state
    result = OrderedDict((names[name], value) for name, value in state.items())
    vars(result).update(getattr(current, "__dict__", {}))  # the versions of the modules
    return result


def fingerprint(name: str, value: Any) -> int:
    """Hash a tensor's name, layout and bits into 52 bits, which a float64 holds.

    The result is -1 for anything but a plain dense tensor.
    """
    if not _is_dense(value):
        return -1
    header = f"{name} {value.dtype} {tuple(value.shape)}"
    digest = hashlib.sha256(header.encode())
    for part in value.detach().resolve_conj().contiguous().view(-1).split(1 << 22):
        own = part.to("cpu", copy=True)  # numpy() would forbid resizing the original
        digest.update(own.view(torch.uint8).numpy().data)
    return int(digest.hexdigest()[:13], 16)


def _is_dense(value: Any) -> bool:
    plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided
    return plain and not (value.is_quantized or value.is_meta)


def _match(saved: Iterable[str], current: Iterable[str]) -> dict[str, str]:
    """Map each saved name to the current name that differs from it only in wrappers.

    If several names differ only in wrappers, they are paired in their order.
    """
    candidates = defaultdict(list)
    for name in current:
        candidates[_bare(name)].append(name)
    return {name: (candidates[_bare(name)] or [name]).pop(0) for name in saved}


def _bare(name: str) -> tuple[str, ...]:
    return tuple(part for part in name.split(".") if part not in WRAPPERS)
