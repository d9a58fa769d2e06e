"""Counts the bytes of the script's own collective calls, and times how long they block.

A script that reduces its loss in each step waits for a slow machine there, and not in our rounds.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from inspect import Signature, signature
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d
from torch.utils._pytree import tree_leaves

from consensus_opt.backends import process_groups, traffic
from consensus_opt.backends.gradients.coordinator import is_unguarded
from consensus_opt.patching import after_import, wrap
from consensus_opt.worker.log.script_traffic import ScriptTraffic
from consensus_opt.worker.step_timer import waiting_in_script

_OF_TORCH = (
    *("all_reduce", "all_gather", "all_gather_single", "broadcast", "reduce", "gather", "barrier"),
    *("reduce_scatter", "reduce_scatter_single", "all_to_all", "all_to_all_single"),
)
_SCATTERED = "input", "input_list", "input_tensor_list"
_OF_HOROVOD = "allreduce", "allreduce_", "allgather", "allgather_object", "broadcast", "barrier"


def install() -> None:
    """Patch torch.distributed and Horovod.

    Each of torch's collectives is a closure around the real function, and we wrap the function
    inside the closure. So the patch also reaches a script that has imported a collective by name,
    and the compiler still recognizes the collective.
    """
    ScriptTraffic.count(0)
    for name in _OF_TORCH:
        function = getattr(distributed_c10d, name)
        for cell in function.__closure__:
            wrap(cell, "cell_contents", partial(_call, name, signature(function)))
    wrap(dist, "_broadcast_coalesced", _broadcast_for_ddp)
    after_import("horovod.torch", _patch_horovod)


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _call(
    name: str, names: Signature, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    given = names.bind(*args, **kwargs).arguments
    group: Any = given.get("group") or dist.group.WORLD
    ranks = distributed_c10d._world.pg_group_ranks.get(group)
    if ranks is None or process_groups.is_own(group):
        return original(*args, **kwargs)
    _count(ranks, _bytes_of(name, given, ranks))
    if given.get("async_op") or len(ranks) < dist.get_world_size():
        return original(*args, **kwargs)
    with waiting_in_script():
        return original(*args, **kwargs)


def _count(ranks: Iterable[int], size: int) -> None:
    traffic.count(ranks, size)
    ScriptTraffic.count(size)


def _bytes_of(name: str, given: Mapping[str, Any], ranks: Mapping[int, int]) -> int:
    """Return the bytes that this rank sends in a collective call with the ``given`` arguments.

    ``ranks`` maps each global rank to its rank in the group.
    """
    tensor, size = given.get("tensor", given.get("input_tensor")), len(ranks)
    if not isinstance(tensor, Tensor):  # a rank keeps one part of what it scatters
        parts = tree_leaves([value for key, value in given.items() if key in _SCATTERED])
        return sum(part.nbytes for part in parts) * (size - 1) // size
    if tensor.is_sparse:  # an all-reduce gathers them
        return (size - 1) * (tensor._indices().nbytes + tensor._values().nbytes)
    if name == "broadcast":
        source = ranks.get(given.get("src", -1), given.get("group_src") or 0)
        return traffic.broadcast_bytes(tensor, ranks[dist.get_rank()] - source, size)
    copies = {"all_reduce": 2 / size, "reduce": 1 / size, "gather": 0}.get(name, 1)
    return round(copies * (size - 1) * tensor.nbytes)


def _broadcast_for_ddp(
    original: Callable[..., Any],
    group: dist.ProcessGroup,
    tensors: list[Tensor],
    *args: Any,
    **kwargs: Any,
) -> Any:
    sizes = (traffic.broadcast_bytes(tensor, group.rank(), group.size()) for tensor in tensors)
    _count(distributed_c10d._world.pg_group_ranks.get(group, ()), sum(sizes))
    with waiting_in_script():
        return original(group, tensors, *args, **kwargs)


def _patch_horovod(horovod: Any) -> None:
    if not hasattr(horovod, "mpi_ops"):  # Horovod's compiled library is missing
        return
    wrap(horovod.mpi_ops, "_broadcast_async", _broadcast_in_horovod)
    wrap(horovod.mpi_ops, "_allreduce_async", partial(_send_in_horovod, True))
    wrap(horovod.mpi_ops, "_allgather_async", partial(_send_in_horovod, False))
    for name in _OF_HOROVOD:
        wrap(horovod, name, _wait_in_horovod)


def _broadcast_in_horovod(
    original: Callable[..., Any], tensor: Tensor, output: Tensor, root: int, name: str, group: Any
) -> Any:
    if not is_unguarded():  # our transport counts its own
        _count(group.ranks, traffic.broadcast_bytes(tensor, group.rank() - root, group.size()))
    return original(tensor, output, root, name, group)


def _send_in_horovod(
    reduces: bool, original: Callable[..., Any], tensor: Tensor, /, *arguments: Any
) -> Any:
    if not is_unguarded():
        group = arguments[-1]
        copies = (group.size() - 1) * (2 / group.size() if reduces else 1)
        _count(group.ranks, round(copies * tensor.nbytes))
    return original(tensor, *arguments)


def _wait_in_horovod(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if is_unguarded():
        return original(*args, **kwargs)
    with waiting_in_script():
        return original(*args, **kwargs)
