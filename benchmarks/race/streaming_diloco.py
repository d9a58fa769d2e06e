"""torchft's Streaming DiLoCo, for workers that never change. No other module needs torchft.

torchft has no build of its Rust part for this Python. That part lets workers come and go, and
`DiLoCo` reaches it only through its manager. So we load torchft's own `DiLoCo` from the wheel that
`make test` unpacks, and give it `FixedWorkers`. That spares it the messages of a quorum.
"""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

_TORCHFT = Path(sys.prefix, "torchft", "torchft")


class FixedWorkers:
    """What `DiLoCo` asks of torchft's `Manager`, for the ranks of a job without faults."""

    _use_async_quorum = False

    def __init__(self) -> None:
        self._group = dist.new_group()  # as in torchft, its messages do not delay the script's
        self._commits = 0

    def allreduce(self, tensor: Tensor, should_quantize: bool) -> dist.Work:
        return dist.all_reduce(tensor.div_(self._group.size()), group=self._group, async_op=True)

    def should_commit(self) -> bool:
        self._commits += 1
        return True

    def current_step(self) -> int:
        return self._commits

    def start_quorum(self, *_: Any) -> None:
        """The quorum is always whole, and no worker has to recover another's state."""

    register_state_dict_fn = allow_state_dict_read = disallow_state_dict_read = start_quorum


def _import_diloco() -> Any:
    """Import it without torchft's `__init__` and `manager`, both of which need the Rust part."""
    package = sys.modules["torchft"] = ModuleType("torchft")
    package.__path__ = [str(_TORCHFT)]
    manager = sys.modules["torchft.manager"] = ModuleType("torchft.manager")
    manager.Manager = FixedWorkers
    return import_module("torchft.local_sgd").DiLoCo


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


def rounds(
    fragments: list[nn.ParameterList],
    inner: Optimizer,
    outer: list[Optimizer],
    period: int,
    delay: int,
    mixing: float,
) -> AbstractContextManager[Any]:
    """Within this context, the steps of the inner optimizer also average the fragments.

    Each fragment is sent once in `period` steps, and is applied `delay` steps later. The worker
    then keeps the share `mixing` of its own weights.
    """
    return _import_diloco()(
        FixedWorkers(),
        fragments,
        inner,
        outer,
        sync_every=period,
        use_bucketization=True,
        fragment_sync_delay=delay,
        fragment_update_alpha=mixing,
    )
