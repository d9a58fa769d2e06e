"""The methods of identical workers as hooks that a script registers with DDP, without an optimizer.

DDP rejects a hook whose annotations are strings, so this module must not postpone them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from multiprocessing.util import Finalize
from typing import Any, Literal, cast
from warnings import warn
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim.optimizer import register_optimizer_step_pre_hook

from consensus_opt.advice import advice, as_flag
from consensus_opt.backends.ddp import between_workers
from consensus_opt.backends.launch_order import warn_of_unordered_nccl
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.errors import RankMismatchError, integer
from consensus_opt.gradient_sync.checker import Checker
from consensus_opt.gradient_sync.ddp import BucketHook
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.limits import check_fixed_size
from consensus_opt.gradient_sync.records import StepRecorder
from consensus_opt.methods import Method
from consensus_opt.methods.recipes import low_rank_gradients, quantized_gradients
from consensus_opt.patching import instances
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.transports.tensors import is_capturing, without_autocast
from consensus_opt.worker.log.job import JobDescription, one_worker_warning
from consensus_opt.worker.log.run_log import RunLog
from consensus_opt.worker.log.telemetry import Sink, tell
from consensus_opt.worker.parameters import Announcer
from consensus_opt.worker.step_timer import StepTimer


@dataclass
class _Connection:
    """The transport and the log of all states that have the same process group and options.

    Because they share it, a new DDP opens no socket, and continues the log of the earlier one.
    """

    transport: Transport
    job: JobDescription
    log: RunLog
    shards: Transport
    clock: int = 0


_CONNECTIONS: dict[tuple[dist.ProcessGroup | None, str], _Connection] = {}
"""The connections, by process group and options."""
_CHECKERS: WeakSet[Checker] = WeakSet()


class QuantizedState:
    """The state of :func:`quantized_hook`, for one DistributedDataParallel at a time.

    ``bits`` and ``check_identical`` are as for :func:`quantized_gradients`, and ``replica_size`` is
    as for ``ConsensusOptimizer``. A DDP over a part of the job takes only a size of 1.

    The ranks connect in the first backward pass, so the state may be made before the process group.
    Pickle it to save this rank's residuals. Without them, a resume loses one step's rounding error.
    """

    def __init__(
        self,
        *,
        bits: int = 4,
        replica_size: ReplicaSize = None,
        check_identical: bool = True,
    ) -> None:
        self._set_up(quantized_gradients(bits, check_identical=check_identical), replica_size)

    def _set_up(self, method: Method, replica_size: ReplicaSize) -> None:
        if replica_size not in (None, "node"):
            replica_size = integer(replica_size, "replica_size", 'replica_size=8 or "node"')
        self._method = method
        self._replica_size = replica_size or 1
        self._hook: BucketHook | None = None
        self._timer = StepTimer()
        self._exchange = exchange_for(method)
        self._exchange.timing = self._timer.waiting
        self._recorder = StepRecorder(self._exchange)
        self._announcer = Announcer([])
        self._sinks: Sequence[Sink] = ()
        self._has_warned = False

    def __getstate__(self) -> tuple[Any, ...]:
        return self._method, self._replica_size, self._exchange.save()

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        method, replica_size, residuals = state
        self._set_up(method, replica_size)
        self._exchange.load(residuals)

    def _serve(self, ddp: DDP) -> BucketHook:
        """Connect to the other ranks, and return the hook for this DDP's buckets; collective.

        If the DDP replaces an earlier one, the residuals of the earlier one are kept.
        """
        self._connection = _connect(ddp, self._method, self._replica_size)
        check_fixed_size()
        self._exchange.connect(self._connection.transport)
        self._exchange.open()
        self._hook = BucketHook(ddp, self._exchange)
        self._announcer.is_announced = False
        self._start_log(ddp)
        checker = self._exchange.checker
        checker.log = self._connection.log
        if self._exchange.ranks > 1:
            checker.follow(self._method, SoloTransport())
        if checker.is_on:
            _CHECKERS.add(checker)
            _watch_optimizers()
        return self._hook

    def _start_log(self, ddp: DDP) -> None:
        job = self._connection.job
        self._connection.log.start(job, type(ddp).__name__)
        warning = one_worker_warning(job, _spell)
        if warning and not self._has_warned:
            self._has_warned = True
            warn(warning, stacklevel=1)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def _end_step(self, ddp: DDP, device: torch.device) -> None:
        """Log a backward pass as a step, because a hook does not see the optimizer's steps."""
        if not self._announcer.is_announced:  # so that no ConsensusOptimizer averages them again
            self._announcer.claim(ddp._module_parameters)
        connection = self._connection
        connection.clock += 1
        clock = connection.clock
        connection.log.count_step(clock)
        self._exchange.checker.step = clock + 1
        if connection.job.workers > 1:
            record = self._exchange.checker.with_times(self._recorder.end_step(clock), device)
            idle_seconds = self._timer.take_idle_seconds(device, record.wait_seconds)
            record = connection.log.add(record, connection.job, idle_seconds)
            for sink in self._sinks:
                tell(sink, record)

    def _find(self, parameter: Tensor) -> DDP:
        """Return the DDP that holds this parameter and has this state registered.

        The DDP's list of registered hooks is cleared, so that pickling it leaves the state out.
        """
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
    """Average a bucket of gradients in 2, 4 or 8 bits; a hook for ``register_comm_hook``.

    The gradients, the log and the errors are those of :func:`quantized_gradients`.
    """
    hook = state._hook
    parameter = bucket.parameters()[0]
    if hook is None or hook.ddp() is None or id(parameter) not in hook.names:
        hook = state._serve(state._find(parameter))
    future: torch.futures.Future[Tensor] = hook.average(bucket)
    if bucket.is_last() and not is_capturing(parameter.device):
        state._end_step(hook.ddp(), parameter.device)
    return future


class LowRankState(QuantizedState):
    """The state of :func:`low_rank_hook`, which is used like a :class:`QuantizedState`.

    The other arguments are those of :func:`low_rank_gradients`.
    """

    def __init__(
        self,
        *,
        tolerance: float = 1.0,
        share: float | None = None,
        max_bytes: int | Literal["link"] | None = None,
        replica_size: ReplicaSize = None,
        check_identical: bool = True,
    ) -> None:
        method = low_rank_gradients(
            tolerance=tolerance, share=share, max_bytes=max_bytes, check_identical=check_identical
        )
        self._set_up(method, replica_size)


def low_rank_hook(
    state: LowRankState,
    bucket: dist.GradBucket,  # type: ignore[name-defined]
) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients in low-rank factors; a hook for ``register_comm_hook``.

    The gradients, the log and the errors are those of :func:`low_rank_gradients`.
    """
    return quantized_hook(state, bucket)


def _spell(name: str, value: object) -> str:
    """Write an option as the user would give it: as an argument, or as a flag."""
    return advice(f"{name}={value!r}", as_flag(name, value))


@cache
def _watch_optimizers() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Compute the checksums that are due, before an optimizer updates their parameters."""
    if torch.compiler.is_compiling():  # a later backward pass computes them instead
        return
    due = [
        comparison
        for checker in _CHECKERS
        for comparison in checker.comparisons
        if comparison.awaited
    ]
    for comparison in due:
        held = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if held.intersection(map(id, comparison.awaited)):
            comparison.compute()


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
        all_options = gather_texts(ranks, options)
        compare_options(dict(zip(ranks.job_ranks, all_options, strict=True)))
        workers = between_workers(replica_size, None)  # None if each rank is a worker
        transport = workers or ranks
        warn_of_unordered_nccl(transport, SoloTransport(), ddp.parameters())
        log = RunLog()
        Finalize(None, log.finish, exitpriority=0)  # this prints the summary when Python ends
        job = JobDescription.of(method, transport, shards=SoloTransport())
        _CONNECTIONS[group, options] = _Connection(transport, job, log, SoloTransport())
    return _CONNECTIONS[group, options]


def connected_state(
    ddp: DDP, method: Method, replica_size: ReplicaSize, sinks: Sequence[Sink]
) -> QuantizedState:
    """Return a state that is already connected to a DDP; collective.

    This is for a caller that passes DDP's buckets on itself, and so never gives the state to
    ``register_comm_hook``. Each step's record goes to the ``sinks``.
    """
    state = QuantizedState()
    state._set_up(method, replica_size)
    state._sinks = sinks
    state._serve(ddp)
    return state


def compare_options(options: dict[int, str]) -> None:
    """Raise ``RankMismatchError`` if the options of a rank differ from those of most ranks."""
    texts = list(options.values())
    usual = max(texts, key=texts.count)
    odd = tuple(rank for rank, text in options.items() if text != usual)
    if odd:
        raise RankMismatchError(
            f"rank {', '.join(map(str, odd))} has {options[odd[0]]}, and the others have {usual}; "
            "give all ranks the same options",
            ranks=odd,
        )
