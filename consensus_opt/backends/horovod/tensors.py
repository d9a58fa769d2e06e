"""Skips the tensors in ``hvd.broadcast_parameters`` that are already equal on all ranks."""

from typing import Any

from torch import Tensor

from consensus_opt.backends.horovod.transport import allgather_values
from consensus_opt.compression.checksums import checksum
from consensus_opt.transports.tensors import can_be_averaged


def without_equal(params: Any) -> Any:
    """Leave out the tensors that all ranks have already; collective over the whole job."""
    if not isinstance(params, dict | list):  # Horovod refuses it
        return params
    if isinstance(params, list):  # unnamed calls would not match: see guards.py
        params = [p if isinstance(p, tuple) else (f"unnamed {i}", p) for i, p in enumerate(params)]
    named = sorted(params.items()) if isinstance(params, dict) else params
    own = {
        name: (tensor.shape, tensor.stride(), tensor.dtype, int(checksum(tensor)))
        for name, tensor in named
        if isinstance(tensor, Tensor) and can_be_averaged(tensor)
    }
    of_ranks = allgather_values(own, "checksums")
    equal = {name for name in own if all(of_rank.get(name) == own[name] for of_rank in of_ranks)}
    return [(name, tensor) for name, tensor in named if name not in equal]
