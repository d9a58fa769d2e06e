"""torchft's Streaming DiLoCo on a node of `network.cluster`. No other module needs torchft."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks import network

_LIGHTHOUSE = f"{network.address(0)}:29510"
_PATIENCE = timedelta(hours=3)
"""A job that is suspended between its turns must not take its workers for dead."""


def split(parameters: Sequence[nn.Parameter], count: int) -> list[nn.ParameterList]:
    """Return fragments of successive parameters, which have about the same size."""
    total = sum(each.numel() for each in parameters)
    fragments = [nn.ParameterList() for _ in range(count)]
    before = 0
    for parameter in parameters:
        middle = before + parameter.numel() // 2
        fragments[middle * count // total].append(parameter)
        before += parameter.numel()
    return fragments


@contextmanager
def rounds(
    fragments: list[nn.ParameterList],
    inner: Optimizer,
    outer: list[Optimizer],
    period: int,
    delay: int,
    mixing: float,
) -> Iterator[None]:
    """Within this context, the steps of the inner optimizer also average the fragments.

    Each fragment is sent once in `period` steps, and is applied `delay` steps later. The worker
    then keeps the share `mixing` of its own weights.
    """
    with (
        _manager() as manager,
        DiLoCo(
            manager,
            fragments,
            inner,
            outer,
            sync_every=period,
            use_bucketization=True,
            fragment_sync_delay=delay,
            fragment_update_alpha=mixing,
        ),
    ):
        yield


@contextmanager
def _manager() -> Iterator[Manager]:
    """Make this rank a replica group of its own. Rank 0 also runs the lighthouse.

    The lighthouse and the store listen on the node's address. torchft lets its manager listen on
    all addresses, which in a node's namespace are only that one and the loopback.
    """
    rank, size = dist.get_rank(), dist.get_world_size()
    host = network.address(rank)
    listener = socket.create_server((host, 0))
    _, port = listener.getsockname()
    store = dist.TCPStore(host, port, is_master=True, master_listen_fd=listener.detach())
    if rank == 0:
        milliseconds = _PATIENCE // timedelta(milliseconds=1)
        lighthouse = LighthouseServer(_LIGHTHOUSE, size, heartbeat_timeout_ms=milliseconds)
    dist.barrier()
    group = ProcessGroupGloo(_PATIENCE)
    manager = Manager(
        group,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=size,
        use_async_quorum=False,
        timeout=_PATIENCE,
        quorum_timeout=_PATIENCE,
        connect_timeout=_PATIENCE,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=f"http://{_LIGHTHOUSE}",
        replica_id=str(rank),
        hostname=host,
        heartbeat_interval=timedelta(seconds=5),
        checkpoint_transport=PGTransport(group, _PATIENCE, torch.device("cpu")),  # opens no server
        init_sync=False,  # all ranks have built the model from one seed
        max_retries=0,  # a failed round ends the job, where torchft would drop its steps
        quorum_retries=3,
    )
    yield manager
    manager.shutdown()
    if rank == 0:
        lighthouse.shutdown()
