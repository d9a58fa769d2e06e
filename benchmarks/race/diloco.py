"""torchft's Streaming DiLoCo on the ranks of a gloo group, each of them a replica group."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from importlib.util import find_spec
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import SGD, Optimizer

from consensus_opt.backends.stores import serve_store

FRAGMENTS = 4
OVERLAP = 0.75
"""Of the steps between two fragments, the share during which one travels."""
MIXING = 0.5
"""The weight of a worker's own fragment when the shared one arrives, as in the paper."""
_PATIENCE = timedelta(minutes=10)


def obstacle() -> str | None:
    """What keeps this contender from running, and what to do; None if nothing does."""
    return None if find_spec("torchft") else "Streaming DiLoCo needs `pip install -e .[race]`"


@contextmanager
def attached(
    model: nn.Module,
    optimizer: Optimizer,
    address: str,
    period: int,
    outer_lr: float,
    outer_momentum: float,
) -> Iterator[None]:
    """Let the optimizer's steps synchronize; the others reach this rank at `address`."""
    os.environ.setdefault("RUST_LOG", "error")  # or each round prints a page
    logging.getLogger("torchft.manager").setLevel("ERROR")  # it warns of NCCL under gloo
    from torchft.local_sgd import DiLoCo

    parts = fragments(model.parameters())
    outer = [SGD(part.parameters(), outer_lr, outer_momentum, nesterov=True) for part in parts]
    options = {
        "pin_memory": False,
        "use_bucketization": True,
        "fragment_sync_delay": int(OVERLAP * period / FRAGMENTS),
        "fragment_update_alpha": MIXING,
    }
    with _manager(address) as manager, DiLoCo(manager, parts, optimizer, outer, period, **options):
        yield
        # torchft swallows errors and trains on without the round, which would look fast.
        if error := manager.errored():
            raise RuntimeError(f"a round of torchft failed: {error}")
        dist.barrier()


def fragments(parameters: Iterable[nn.Parameter]) -> list[nn.ParameterList]:
    """Divide whole tensors among fragments of nearly equal size."""
    parts = [nn.ParameterList() for _ in range(FRAGMENTS)]
    for each in sorted(parameters, key=nn.Parameter.numel, reverse=True):
        min(parts, key=lambda part: sum(own.numel() for own in part)).append(each)
    return parts


@contextmanager
def _manager(address: str) -> Iterator[Any]:
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer

    rank, size, url = dist.get_rank(), dist.get_world_size(), [""]
    with ExitStack() as stack:
        if rank == 0:
            milliseconds = int(1000 * _PATIENCE.total_seconds())
            lighthouse = LighthouseServer(f"{address}:0", size, heartbeat_timeout_ms=milliseconds)
            stack.callback(lighthouse.shutdown)
            url = [f"http://{address}:{lighthouse.address().rpartition(':')[2]}"]
        dist.broadcast_object_list(url)
        store = serve_store(address, 0, _PATIENCE)
        group = ProcessGroupGloo(_PATIENCE)
        stack.callback(group.shutdown)
        manager = Manager(
            group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=size,
            use_async_quorum=False,
            timeout=_PATIENCE,
            quorum_timeout=_PATIENCE,
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=store.port,
            lighthouse_addr=url[0],
            replica_id=f"worker{rank}",
            hostname=address,
            heartbeat_interval=timedelta(seconds=10),  # ten a second would load a slow link
            init_sync=False,
        )
        stack.callback(manager.shutdown)
        yield manager
