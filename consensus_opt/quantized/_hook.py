"""``quantized_gradients()`` as a communication hook that a script registers, without an optimizer.

This module's annotations are no strings, because DDP compares those of a hook with its own.
"""

from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.ddp import between_workers
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.errors import RankMismatchError, integer
from consensus_opt.methods import Method
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.patching import instances
from consensus_opt.quantized._ddp import _Hook, advice_on_buffers
from consensus_opt.quantized._steps import GradientSteps
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.monitoring.idle_settings import check_workers
from consensus_opt.rounds.monitoring.monitor import Monitor
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.transports.tensors import is_capturing


class _Connection(NamedTuple):
    """What the states of one process group share, so that a new wrapper opens no socket."""

    transport: Transport
    monitor: Monitor
    clock: Iterator[int]


_CONNECTIONS: dict[tuple[Any, str], _Connection] = {}


class QuantizedState:
    """The state of :func:`quantized_hook`, for one DistributedDataParallel at a time.

    ``bits`` and ``column_scales`` are as for :func:`quantized_gradients`, and ``replica_size`` is
    as for ``ConsensusOptimizer``. A DDP over a part of the job takes only a size of 1.

    The ranks connect in the first backward pass, so the state may be made before the process group.
    Pickle it to save this rank's residuals. Without them, a resume loses one step's rounding error.
    """

    def __init__(
        self, *, bits: int = 4, column_scales: bool | None = None, replica_size: ReplicaSize = None
    ) -> None:
        if replica_size not in (None, "node"):
            replica_size = integer(replica_size, "replica_size", 'replica_size=8 or "node"')
        self._set_up(quantized_gradients(bits, column_scales=column_scales), replica_size or 1)

    def _set_up(self, method: Method, replica_size: ReplicaSize) -> None:
        self._hook, self._replica_size = _Hook(), replica_size
        self._steps = GradientSteps(Inventory(_Model(self._hook), []), method)

    def __getstate__(self) -> tuple[Any, ...]:
        return self._steps.context.method, self._replica_size, self._steps.exchange.save()

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._set_up(*state[:2])
        self._steps.exchange.load(state[2])

    def _serve(self, ddp: DDP) -> None:
        """Average the gradients of this DDP; one that replaces another keeps its residuals."""
        steps = self._steps
        transport, steps.monitor, self._clock = _connect(
            ddp, steps.context.method, self._replica_size
        )
        steps.connect(transport)
        self._hook.serve(ddp, steps.exchange)
        steps.monitor.log.start(steps.context, steps.state, advice_on_buffers([ddp]))
        check_workers(steps.context)

    def _find(self, parameter: Tensor) -> DDP:
        """Return the DDP that has this state, and remove it from what that DDP would pickle."""
        for ddp in instances(DDP):
            registered = getattr(ddp, "_comm_hooks", [])
            has_state = any(state is self for _, state in registered)
            if has_state and any(p is parameter for p in ddp._module_parameters):
                registered.clear()
                return cast(DDP, ddp)
        raise RuntimeError(
            "this QuantizedState finds no DistributedDataParallel that it is registered with; give "
            "each DDP a state of its own, and call gc.freeze() only after the first step"
        )


def quantized_hook(
    state: QuantizedState,
    bucket: dist.GradBucket,  # type: ignore[name-defined]
) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients in 4 or 8 bits; a hook for ``register_comm_hook``.

    The gradients, the log and the errors are those of :func:`quantized_gradients`.
    """
    hook, parameter = state._hook, bucket.parameters()[0]
    if hook.ddp() is None or id(parameter) not in hook.names:
        state._serve(state._find(parameter))
    future: torch.futures.Future[Tensor] = hook.average(bucket)
    if bucket.is_last() and not is_capturing(parameter.device):
        state._steps.assign(clock=next(state._clock))
        state._steps.end_step()
    return future


class _Model(Engine):
    """Takes the parameters from the DDP of a hook, which knows no optimizer."""

    @property
    def base_optimizer(self) -> Any:
        return self.optimizer.ddp()

    def parameters(self) -> list[Tensor]:
        return list(getattr(self.base_optimizer, "_module_parameters", ()))

    def names(self) -> dict[int, str]:
        return {}


def _connect(ddp: DDP, method: Method, replica_size: ReplicaSize) -> _Connection:
    """Return the connection for these options; collective the first time."""
    is_whole_job = ddp.process_group.size() == dist.get_world_size()
    if replica_size != 1 and not is_whole_job:
        raise ValueError(
            f"replica_size is {replica_size!r}, which divides all ranks of the job, and "
            f"DistributedDataParallel spans only {ddp.process_group.size()}; leave it out"
        )
    group = dist.group.WORLD if is_whole_job else ddp.process_group
    options = f"{method} and replica_size={replica_size!r}"
    if (group, options) not in _CONNECTIONS:
        ranks = TorchTransport(group)
        compare_options(dict(zip(ranks.job_ranks, gather_texts(ranks, options), strict=True)))
        transport = between_workers(None, replica_size, None) or ranks
        _CONNECTIONS[group, options] = _Connection(transport, Monitor(), count())
    return _CONNECTIONS[group, options]


def connected_state(ddp: DDP, bits: int, replica_size: ReplicaSize) -> QuantizedState:
    """Return a state for a DDP whose ``register_comm_hook`` is not called with it; collective."""
    state = QuantizedState(bits=bits, replica_size=replica_size)
    state._serve(ddp)
    return state


def compare_options(options: dict[int, str]) -> None:
    """Raise ``RankMismatchError`` if the options of a rank differ from those of most ranks."""
    texts = list(options.values())
    usual = max(texts, key=texts.count)
    if odd := tuple(rank for rank, text in options.items() if text != usual):
        raise RankMismatchError(
            f"rank {', '.join(map(str, odd))} has {options[odd[0]]}, and the others have {usual}; "
            "give all ranks the same options",
            ranks=odd,
        )
