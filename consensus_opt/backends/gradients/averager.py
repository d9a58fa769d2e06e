"""The hooks and all-reduces that average the gradients of one optimizer.

torch's reducer cannot be used here. It has to see each forward pass to find unused parameters, and
to know beforehand which gradients are sparse, and an optimizer may have no model. So the buckets
here are predicted from earlier passes. Gradients that the prediction has missed are averaged when
the pass has ended.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import compress
from threading import Lock
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.gradients import sparse
from consensus_opt.backends.gradients.autograd import after_backward, after_node
from consensus_opt.backends.gradients.buckets import PredictedBucket, fill
from consensus_opt.backends.gradients.coordinator import Call, Coordinator, Status, end_passes
from consensus_opt.backends.gradients.edits import Averaged, Edit, needs_average
from consensus_opt.backends.gradients.hooks import add_hook, can_train
from consensus_opt.compression.checksums import checksum
from consensus_opt.patching import patched
from consensus_opt.transports import Pending, Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Done

_IN_HOOK = Lock()
"""Autograd runs the hooks of each device in a thread of its own."""


class Connection(NamedTuple):
    """The transport of the gradients, their coordinator, and its keys for new averagers."""

    transport: Transport
    coordinator: Coordinator
    keys: Iterator[str]


class Reduction(NamedTuple):
    """Replaces the all-reduce of buckets if the gradients are also averaged between workers.

    Attributes:
        start: Starts a bucket. It gets its parameters by name, and the arguments of ``Reduce``.
        bucket_values: Returns the maximum size of an overlapped bucket, given the size of the
            model. Both are numbers of values.
        compare: Starts to check that the workers are identical. It gets the parameters by name,
            and whether this rank still has data.
        waiting: Times a wait of this device for the other ranks. Their messages queue on the link
            behind the buckets, so such a wait is no part of the computation.
    """

    start: Callable[[dict[str, Tensor], Tensor, Sequence[Tensor]], list[Pending]]
    bucket_values: Callable[[int], int]
    compare: Callable[[dict[str, Tensor], bool], Pending]
    waiting: Callable[[torch.device], AbstractContextManager[object]]


class Change(NamedTuple):
    """What the ranks of a worker know of a gradient that they have to average."""

    sparse_dim: int  # 0 if it is dense
    place: int  # in the order of the backward pass
    is_sent: bool  # whether every rank has put its final value into a bucket
    is_new: bool  # False if it was averaged in this step, and only the script has changed it
    is_reached: bool  # whether a backward pass of this step has reached it on any rank
    adds_to_mean: bool  # whether this rank has assigned a gradient while others hold the mean


class GradientAverager:
    """Averages an optimizer's gradients over the ranks of a worker, in each backward pass.

    If the optimizer sets ``backward_passes_per_step``, gradients only accumulate until that many
    passes have run. Whatever is not averaged before ``step()`` is averaged there, so a rank may
    have no batch in a step.

    The coordinator says when to average. Then all ranks make the same calls, whichever gradients
    they have: they all-reduce each predicted bucket in order, gather who has what, and all-reduce
    the rest.

    Args:
        optimizer: The averager stays attached to it until :meth:`remove`.
        connect: Called once, at the latest in the first backward pass; it may be collective.
        reduction: Carries the buckets, if they also go to other workers.

    Attributes:
        key: Identifies the optimizer on all ranks of the worker.
    """

    key = ""
    transport: Transport
    _coordinator: Coordinator

    def __init__(
        self, optimizer: Any, connect: Callable[[], Connection], reduction: Reduction | None = None
    ) -> None:
        self._optimizer = optimizer
        self._connect = connect
        self._reduction = reduction
        self._hooks = ExitStack()
        self._names: dict[Tensor, str] = {}  # of the parameters that are hooked
        self._in_pass: set[Tensor] = set()  # the parameters that the running pass has reached
        self._arrived: dict[Tensor, int] = {}  # in the last pass, each with its place in the order
        self._buckets: list[PredictedBucket] = []
        self._started = 0  # how many of the buckets are in flight
        self._last: set[Tensor] | None = None  # what the last pass has averaged
        self._call: Call | None = None  # the call in which this rank waits for the others
        self._skips_synchronize = False
        self._has_data = True  # False while this rank has joined
        self._begin_step()
        self._parameters()
        before = self._hooks.enter_context(optimizer.register_step_pre_hook(self._before_step))
        optimizer._optimizer_step_pre_hooks.move_to_end(before.id, last=False)  # a script may clip
        self._hooks.enter_context(optimizer.register_step_post_hook(self._after_step))
        optimizer._gradient_averager = self
        if optimizer._is_stepping:  # an unpickled one connects in its first step
            self._wait(Call.STEP)

    def connect(self) -> None:
        if not self.key:
            self.transport, self._coordinator, keys = self._connect()
            self.key = next(keys)
            self._coordinator.averagers[self.key] = self

    def remove(self) -> None:
        self._hooks.close()
        del self._optimizer._gradient_averager
        if self.key:
            del self._coordinator.averagers[self.key]

    def _after_step(self, *_: object) -> None:
        sparse.allow_dense_reads(self._made_dense)
        self._begin_step()

    def _begin_step(self) -> None:
        self._averaged: dict[Tensor, Averaged] = {}  # unless autograd has added to them since
        self._reached = Counter[Tensor]()  # passes per parameter since the last synchronize()
        self._made_dense: dict[Tensor, int] = {}  # with the sparse dimensions that they had
        self._passes = 0
        self._is_pending = True
        self._is_synchronized = False  # whether the script has synchronized since the last pass

    # ------------------------------------------------------------------ the backward pass

    def _parameters(self) -> list[Tensor]:
        """Return the parameters in an order that all ranks share, and hook the new ones."""
        named = self._optimizer.workers.context.inventory.shared()
        for name, parameter in named.items():
            if parameter not in self._names and can_train(parameter):
                handle = add_hook(parameter, self._on_gradient, self._reduction is not None)
                self._hooks.enter_context(handle)
                self._names[parameter] = name
        return [named[name] for name in sorted(named)]

    def _on_gradient(self, parameter: Tensor) -> None:
        self._averaged.pop(parameter, None)
        if self._optimizer.mean_model.in_place is not None:  # one rank may evaluate alone
            return
        self.connect()
        self._in_pass.add(parameter)
        self._is_pending = True
        after_backward(end_passes)
        if self._is_last(self._passes + 1):
            with _IN_HOOK:
                self._arrived.setdefault(parameter, len(self._arrived))
                is_complete = self._is_next_complete()
            if is_complete and self._coordinator.overlapped is self:
                after_node(self._start_complete_buckets)  # the script's hooks may change it yet

    def _is_last(self, passes: int) -> bool:
        return passes >= self._passes_per_step or bool(self._optimizer._is_stepping)

    @property
    def _passes_per_step(self) -> int:
        return getattr(self._optimizer, "backward_passes_per_step", 1)

    def _is_next_complete(self) -> bool:
        return self._started < len(self._buckets) and all(
            p in self._arrived for p in reversed(self._buckets[self._started].parameters)
        )

    def _start_complete_buckets(self) -> None:
        with _IN_HOOK:
            while self._is_next_complete():
                self._started += 1
                self._start(self._buckets[self._started - 1])

    def end_pass(self) -> bool:
        """Count the backward pass if it has brought a gradient; tell whether to average now."""
        if not self._in_pass:
            return False
        self._reached.update(self._in_pass)
        self._in_pass.clear()
        self._passes += 1
        self._is_synchronized = False
        return self._is_last(self._passes)

    # ------------------------------------------------------------------ the script's calls

    def synchronize(self) -> None:
        """Average the gradients that have changed on any rank; on all ranks of the worker."""
        if self._optimizer.mean_model.in_place is None:
            self._wait(Call.SYNCHRONIZE)
            self._is_synchronized = True
            self._reached.clear()

    def skip_synchronize(self) -> AbstractContextManager[None]:
        """Let ``step()`` trust what all ranks have written in place after ``synchronize()``."""
        return patched(self, _skips_synchronize=True)

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if self._passes and self._is_pending and "found_inf" in vars(optimizer):
            raise RuntimeError(
                f"scaler.step() came after {self._passes} backward passes, and "
                f"backward_passes_per_step is {self._passes_per_step}. The gradients are not "
                "averaged yet, so the ranks of a worker may disagree on overflow; set it to the "
                "number of passes, or to 1. If the passes differ between ranks, call Horovod's "
                "optimizer.synchronize() first"
            )
        if optimizer.mean_model.in_place is None:  # otherwise step() raises
            self._wait(Call.STEP)
            if self._made_dense:
                sparse.make_sparse(optimizer.inner, self._made_dense)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _wait(self, call: Call) -> None:
        self.connect()
        with patched(self, _call=call):
            self._coordinator.wait(call, self)

    # ------------------------------------------------------------------ for the coordinator

    @property
    def has_started(self) -> bool:
        return self._started > 0

    @property
    def predicted_bytes(self) -> int:
        """The size of the gradients that the next backward pass is expected to bring."""
        return sum(bucket.nbytes for bucket in self._buckets)

    def waiting(self) -> AbstractContextManager[object]:
        """Time a wait for the other ranks, if they include other workers."""
        if self._reduction is None or not self._names:
            return nullcontext()
        return self._reduction.waiting(next(iter(self._names)).device)

    def status(self) -> Status:
        if self._call is None:
            return Status(is_repeated=max(self._reached.values()) > self._passes_per_step)
        edits = {p: self._edit(p) for p in self._parameters()}
        holds_mean = any(p in self._averaged and edits[p] < Edit.REPLACED for p in edits)
        is_final = "found_inf" in vars(self._optimizer) or (self._is_synchronized and holds_mean)
        return Status(
            is_pending=self._is_pending,
            has_edits=max(edits.values(), default=Edit.NONE) > Edit.WRITTEN,
            written=hash(tuple(i for i, edit in enumerate(edits.values()) if edit is Edit.WRITTEN)),
            holds_mean=holds_mean,
            is_closed=self._call is Call.STEP and is_final,
        )

    def has_cleared(self) -> bool:
        """Tell whether this rank is in ``step()`` with zeros where the last mean was.

        The host waits for a GPU here.
        """
        held = [p.grad for p in self._averaged if self._edit(p) < Edit.REPLACED]
        is_zero = (each is None or not each.to_dense().any() for each in held)
        return self._call is Call.STEP and bool(held) and all(is_zero)

    def _edit(self, parameter: Tensor) -> Edit:
        if (averaged := self._averaged.get(parameter)) is None:
            return Edit.NONE if parameter.grad is None else Edit.NEW
        # Horovod's synchronize() averages all, and so does its step() outside skip_synchronize().
        is_asked = self._call is Call.SYNCHRONIZE
        is_implied = self._call is Call.STEP and not self._skips_synchronize
        edit = averaged.edit(parameter.grad, self._call is not None, trusts_writes=not is_asked)
        if self._is_synchronized and (is_asked or is_implied):
            return max(edit, Edit.SUSPECT)  # a write through ``.data`` changes no version
        return edit

    def average(self) -> None:
        """Average the gradients that have changed on any rank; collective."""
        self._start_remaining_buckets()
        self._is_synchronized &= self._call is not Call.STEP  # that call was in a skipped step
        compared: Pending = Done()
        if self._reduction is not None:
            named = self._optimizer.workers.context.inventory.shared()
            compared = self._reduction.compare(named, self._has_data)
        changed = self._average(self._buckets)
        compared.wait()
        self._predict({p: change for p, change in changed.items() if change.is_new})
        self._is_pending = False

    def average_edits(self) -> None:
        """Average what the script has changed since the last backward pass; collective."""
        self._average([])

    def discard_buckets(self) -> None:
        """Match the all-reduces that other ranks have started too early; collective."""
        self._start_remaining_buckets()
        for bucket in self._buckets:
            bucket.assign({})
        self._started = 0
        self._arrived.clear()

    @contextmanager
    def without_gradients(self) -> Iterator[None]:
        """Let a joined rank add zeros to the mean, and keep the gradients that it has."""
        held = {p: p.grad for p in self._parameters()}
        for p in held:
            p.grad = None
        self._begin_step()
        with patched(self, _has_data=False):
            yield
        self._begin_step()
        for p, gradient in held.items():
            p.grad = gradient

    def _start_remaining_buckets(self) -> None:
        for bucket in self._buckets[self._started :]:
            self._started += 1
            self._start(bucket)

    def _start(self, bucket: PredictedBucket) -> None:
        start = self._all_reduce if self._reduction is None else self._reduction.start
        named = {self._names[p]: p for p in bucket.parameters}
        bucket.start([p.grad for p in bucket.parameters], partial(start, named))

    def _all_reduce(self, named: object, flat: Tensor, views: object) -> list[Pending]:
        """Start to average a bucket in full precision; it has the form of ``Reduction.start``."""
        message_size = max(1, self.transport.bucket_bytes // flat.itemsize)
        return [self.transport.start_mean(part, part) for part in torch.split(flat, message_size)]

    def _fill(self, parameters: list[Tensor], most_values: float) -> list[PredictedBucket]:
        found = fill({p: p for p in parameters}, self.transport.bucket_bytes, most_values)
        return list(map(PredictedBucket, found))

    def _average(self, started: list[PredictedBucket]) -> dict[Tensor, Change]:
        """Finish these buckets, and all-reduce the changed gradients that they do not hold."""
        changed = self._changed_on_any_rank({p for b in started for p in b.still_current()})
        had_own = {p for p in changed if p.grad is not None}
        identical = self._identical([p for p in changed if not changed[p].is_new])
        differing = {p: change for p, change in changed.items() if p not in identical}
        for p in had_own - identical:
            if changed[p].adds_to_mean:
                p.grad = self._averaged[p].completed(p.grad)
        unsent = [p for p in differing if not changed[p].is_sent]
        missed = self._fill(unsent, torch.inf)
        for bucket in missed:
            self._start(bucket)
        for buckets, is_sent in (started, True), (missed, False):
            sparse_dims = {p: c.sparse_dim for p, c in differing.items() if c.is_sent == is_sent}
            if self._reduction is not None and any(sparse_dims.values()):
                self._keep_dense(sparse_dims)
            for bucket in buckets:
                bucket.assign(sparse_dims)
        for p, change in changed.items():
            assert p.grad is not None
            is_final = change.is_reached or self._call is not None
            self._averaged[p] = Averaged(p.grad, is_final, is_final and p in had_own)
        return changed

    def _keep_dense(self, sparse_dims: dict[Tensor, int]) -> None:
        """Zero the entries of ``sparse_dims`` for gradients that stay dense until ``step()``."""
        for p in sparse.dense_before_step(self._optimizer):
            if sparse_dims.get(p):
                self._made_dense[p] = sparse_dims[p]
                sparse_dims[p] = 0

    def _identical(self, edited: list[Tensor]) -> set[Tensor]:
        """Return the gradients that all ranks have edited identically; this waits for the GPU."""
        if not edited:
            return set()
        sums = [
            p.new_ones((), dtype=torch.int64) if p.grad is None else checksum(p.grad.to_dense())
            for p in edited
        ]
        rows = self.transport.gather(torch.stack([each.to(sums[0].device) for each in sums]))
        return set(compress(edited, rows.eq(rows[0]).all(0).tolist()))

    def _changed_on_any_rank(self, sent: set[Tensor]) -> dict[Tensor, Change]:
        """Return the gradients to average; ``sent`` are those in this rank's buckets."""
        parameters = self._parameters()
        edits = list(map(self._edit, parameters))
        own = [
            [-1 if p.grad is None else p.grad.sparse_dim() for p in parameters],
            [self._arrived.get(p, 0) for p in parameters],
            [p not in sent for p in parameters],
            [p in self._reached for p in parameters],
            edits,
            [-edit for edit in edits],  # the maximum of these gives the least edit
        ]
        changed = {}
        with self.waiting():
            columns = self._largest(own).T.tolist()
        for p, edit, column in zip(parameters, edits, columns, strict=True):
            sparse_dim, place, unsent, reached, most, minus_least = column
            if sparse_dim >= 0 and needs_average(-minus_least, most):
                is_new = most == Edit.NEW
                adds = edit == most == Edit.REPLACED and -minus_least < Edit.REPLACED
                changed[p] = Change(sparse_dim, place, is_new and not unsent, is_new, reached, adds)
        return changed

    def _largest(self, own: list[Any]) -> Tensor:
        """Return the elementwise maximum of ``own`` over the ranks; collective.

        If the ranks span several workers, they first compare checksums, and send the values only if
        those differ.
        """
        values = torch.tensor(own, dtype=torch.int64, device="cpu")
        if self._reduction is not None:
            sums = gather_numbers(self.transport, [zlib.crc32(values.numpy().tobytes())])
            if bool(sums.eq(sums[0]).all()):
                return values
        return self.transport.gather(values).amax(0)

    def _predict(self, changed: dict[Tensor, Change]) -> None:
        """Plan the next pass's buckets, for the gradients that both of the last two passes had.

        The gradients are ordered as they arrived in the latest pass.
        """
        expected = [p for p in changed if self._last is None or p in self._last]
        is_right = len(expected) == sum(len(bucket.parameters) for bucket in self._buckets)
        if not (is_right and all(changed[p].is_sent for p in expected)):
            self._buckets = []  # free their memory first
            expected.sort(key=lambda p: changed[p].place)
            total = sum(p.numel() for p in expected)
            most = total if self._reduction is None else self._reduction.bucket_values(total)
            self._buckets = self._fill(expected, most)
        self._last = set(changed)
        self._started = 0
        self._arrived.clear()


def averager_of(optimizer: Any) -> GradientAverager | None:
    """Return an optimizer's averager, if its route has given it one."""
    averager: GradientAverager | None = vars(optimizer).get("_gradient_averager")
    return averager
