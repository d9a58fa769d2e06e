"""Creates process groups with only their members taking part, and with the job's settings.

torch names such a group after its ranks and the number of groups in this process, and the members
rendezvous in the store under that name. So ranks that have created different numbers of groups
never find each other. Our names use a counter in the store, one for each set of ranks.
"""

import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import count
from typing import Any
from warnings import warn

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from consensus_opt.backends import departures
from consensus_opt.backends.launcher import local_rank, local_size
from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.patching import patched, require

_TORCH: Any = distributed_c10d
_DIST: Any = dist
LOOPBACK = "127.0.0.1"
Place = tuple[Any, int, int]
"""A store for the rendezvous, this rank, and the number of ranks."""
_DETACHED: dict[Any, Any] = {}
"""The open groups that torch does not know, each with its NCCL backend or None. They are held here,
because a forked process that frees one would wait for threads that it does not have."""
_ALONE = count()
"""Numbers the groups of a single rank."""


def job_timeout(*groups: dist.ProcessGroup | None) -> float:
    """Return the longest timeout of the default process group and of these, in seconds."""
    all_groups = (dist.group.WORLD, *groups)
    found = (options for group in all_groups if group for options in _options(group))
    return max((options._timeout.total_seconds() for options in found), default=TIMEOUT)


def _options(group: dist.ProcessGroup) -> list[Any]:
    """Return the options of a group's backends, which ``TORCH_DISTRIBUTED_DEBUG`` may wrap."""
    backends = (group._get_backend(device) for device in group._device_types)
    found = (getattr(getattr(each, "wrapped_pg", each), "options", None) for each in backends)
    return [options for options in found if options is not None]


def _nccl_options(group: dist.ProcessGroup, timeout: float) -> Any:
    """Copy a group's stream priority and NCCL configuration; None if it does not use NCCL."""
    for theirs in _options(group):
        if hasattr(theirs, "is_high_priority_stream") and hasattr(theirs, "config"):
            ours = type(theirs)(is_high_priority_stream=theirs.is_high_priority_stream)
            ours.config = theirs.config
            ours._timeout = timedelta(seconds=timeout)
            return ours
    return None


def make(
    ranks: Sequence[int], timeout: float | None = None, backend: str | None = None, like: Any = None
) -> tuple[Any, Any]:
    """Create a process group over these ranks, which include this one; collective over them.

    It inherits the GPU and the NCCL options of the group ``like``, by default those of the default
    group. NCCL connects at once, and guesses the GPU if it is not given.

    Returns:
        The group, and a PrefixStore that is private to it.

    Raises:
        PeerError: If a rank does not arrive within ``timeout`` seconds, or has left the job.
    """
    require("torch", _TORCH, "_world.pg_map _process_group_name _abort_process_group")
    like = like or dist.group.WORLD
    device = like.bound_device_id
    timeout = job_timeout(like) if timeout is None else timeout
    digest = hashlib.sha1("_".join(map(str, ranks)).encode(), usedforsecurity=False).hexdigest()
    # With a device, torch would split the default communicator, in which all ranks take part.
    with (
        _naming_departures(ranks),
        fresh_store(len(ranks) == 1) as store,
        patched(dist.group.WORLD, bound_device_id=None),
    ):
        key = f"{digest}/groups/{dist.get_rank()}"
        number = next(_ALONE) if len(ranks) == 1 else store.add(key, 1)
        name = f"{digest}/{number}"
        own = distributed_c10d.PrefixStore(name, store)
        _barrier(own, ranks, timeout)
        with patched(_TORCH, _process_group_name=lambda *args, **kwargs: name):
            group = dist.new_group(
                list(ranks),
                timeout=timedelta(seconds=timeout),
                backend=backend,
                pg_options=_nccl_options(like, timeout),
                use_local_synchronization=True,
                device_id=device,
            )
        # A rank that drops the group at once would break connections that others still open.
        _barrier(distributed_c10d.PrefixStore("connected", own), ranks, timeout)
    return group, own


@contextmanager
def _naming_departures(ranks: Sequence[int]) -> Iterator[None]:
    """Turn an error of the store or of gloo into a ``PeerError`` if one of the ranks has left."""
    try:
        yield
    except PeerError:
        raise
    except RuntimeError as error:
        if gone := departures.among(ranks):
            raise departures.peer_error(ranks, gone) from error
        raise


def is_own(group: dist.ProcessGroup) -> bool:
    """Tell whether :func:`make` has created a group; torch's own names have no slash."""
    return "/" in group.group_name


def of_replica(
    size: int, timeout: float | None = None
) -> tuple[dist.ProcessGroup, dist.ProcessGroup]:
    """Return :func:`of_worker` for workers of ``size`` consecutive ranks; collective."""
    if (local_size() or 1) % size == 0 and (dist.get_rank() - local_rank()) % size:
        warn(
            f"a worker is {size} consecutive ranks, and the launcher has spread these over several "
            "nodes, so gradients cross the network in every step; start the job with mpirun "
            "--map-by slot or srun --distribution=block",
            stacklevel=2,
        )
    return of_worker([range(r, r + size) for r in range(0, dist.get_world_size(), size)], timeout)


def of_worker(
    workers: Sequence[Sequence[int]], timeout: float | None
) -> tuple[dist.ProcessGroup, dist.ProcessGroup]:
    """Create the groups of this rank's worker, and of its counterparts in all workers."""
    own = next(ranks for ranks in workers if dist.get_rank() in ranks)
    counterparts = [ranks[own.index(dist.get_rank())] for ranks in workers]
    return make(own, timeout)[0], make(counterparts, timeout)[0]


def gloo(place: Place, timeout: float, host: str | None) -> Any:
    """Make a gloo backend that listens on this address, unless the user names an interface.

    Without a ``host`` it listens on the loopback, whichever interface the user has named.
    """
    if host is not None and os.environ.get("GLOO_SOCKET_IFNAME"):
        return _DIST.ProcessGroupGloo(*place, timedelta(seconds=timeout))
    options = _DIST.ProcessGroupGloo._Options()
    options._devices = [_DIST.ProcessGroupGloo.create_device(hostname=host or LOOPBACK)]
    options._timeout = timedelta(seconds=timeout)
    return _DIST.ProcessGroupGloo(*place, options)


def nccl(group: Any, place: Place, timeout: float, device: torch.device, **config: int) -> Any:
    """Give a group an NCCL backend for this GPU, and return it; it connects in its first call.

    With ``blocking=0``, torch 2.16 polls that connection up to the timeout, and then aborts it.
    Unlike the earlier backend, it cannot be aborted by another thread before that.
    """
    options = _DIST.ProcessGroupNCCL.Options()
    options._timeout = timedelta(seconds=timeout)
    for name, value in config.items():
        setattr(options.config, name, value)
    if hasattr(options, "lazy_init"):  # torch 2.16 would connect in the constructor
        options.lazy_init = True
    arguments = _DIST.PrefixStore("nccl", place[0]), *place[1:], options
    try:
        backend = _DIST.ProcessGroupNCCL(*arguments, device_id=device)  # or it guesses the GPU
    except TypeError:  # the earlier backend takes no device
        backend = _DIST.ProcessGroupNCCL(*arguments)
    group.bound_device_id = device  # the backend takes it over when it is registered
    group._register_backend(torch.device("cuda"), _DIST.ProcessGroup.BackendType.NCCL, backend)
    return backend


def detached(place: Place, timeout: float, host: str | None) -> Any:
    """Create a gloo group that needs no default group, and leaves torch's state alone."""
    backend = gloo(place, timeout, host)
    group, kind = _DIST.ProcessGroup(*place), _DIST.ProcessGroup.BackendType.GLOO
    group._register_backend(torch.device("cpu"), kind, backend)
    group._set_default_backend(kind)
    _DETACHED[group] = None
    return group


def add_nccl(group: dist.ProcessGroup, place: Place, timeout: float, device: torch.device) -> None:
    """Let a group of :func:`detached` send tensors of this GPU."""
    _DETACHED[group] = nccl(group, place, timeout, device)


def is_open(group: dist.ProcessGroup) -> bool:
    """Tell whether a group can be used: ``destroy_process_group()`` closes those of torch."""
    return group in _DETACHED or group in _TORCH._world.pg_map


def release(group: dist.ProcessGroup, pid: int) -> None:
    """Close an unused group that process ``pid`` created, unless torch has closed it."""
    if os.getpid() == pid and is_open(group):
        abort(group)


def abort(group: Any) -> None:
    """Close a group without waiting for its other ranks."""
    if group in _DETACHED:
        disconnect(group)
        if (backend := _DETACHED.pop(group)) is not None:
            backend.abort()
    else:
        _TORCH._abort_process_group(group)  # destroy_process_group() would warn about hooks


def disconnect(group: Any) -> None:
    """Close the connections of a gloo group, which gloo does when a receive times out."""
    for peer in set(range(group.size())) - {group.rank()}:
        with suppress(RuntimeError):
            group.recv([torch.empty(1, device="cpu")], peer, 1).wait(timedelta(milliseconds=1))


def _barrier(store: Any, ranks: Sequence[int], timeout: float) -> None:
    """Wait for all ranks in the store; the error names those that do not arrive."""
    store.set(f"here/{dist.get_rank()}", "")
    store.add("arrivals", 1)
    for waited in departures.polling(ranks):
        if store.add("arrivals", 0) >= len(ranks):
            return
        if waited > timeout:
            break
    absent = [m for m, rank in enumerate(ranks) if not store.check([f"here/{rank}"])]
    if absent:
        names = ", ".join(str(ranks[m]) for m in absent)
        raise PeerError(
            f"rank {dist.get_rank()} waited {timeout:g} s for rank {names} to join a process group "
            f"of {len(ranks)} ranks; it is dead, stopped or busy elsewhere; create the optimizer "
            "(or transport) on all ranks of the group, in the same order, or set a longer timeout",
            tuple(absent),
        )


@contextmanager
def fresh_store(is_alone: bool = False) -> Iterator[Any]:
    """Let new groups rendezvous under a store prefix that is unique to this restart.

    torchrun may keep the store when it restarts ranks (``--max-restarts``). It then holds addresses
    and failure reports of the dead processes, under group names that will be used again. A new
    store must not depend on the count of restarts, which is 0 on a node that replaces another.

    A rank that ``is_alone`` in its group gets a store in memory, and depends on no other node.
    """
    groups = _TORCH._world.pg_map
    default = dist.group.WORLD
    assert default is not None
    backend, store = groups[default]
    is_kept = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") if is_kept else "0"
    fresh = distributed_c10d.PrefixStore(f"consensus_opt/attempt {attempt}", store)
    if is_alone:
        fresh = distributed_c10d.PrefixStore("alone", _DIST.HashStore())
    groups[default] = backend, fresh
    try:
        yield fresh
    finally:
        groups[default] = backend, store
