"""``quantized_gradients()`` under ZeRO: the exchange overlaps a step's last backward pass.

A bucket starts when the node has reduced it, and the mean replaces the shard in place. To save
memory only a few buckets are in flight, so a rank may wait inside the pass. All ranks follow one
plan of buckets, which lists whole parameters, including those of which a rank holds nothing.
Otherwise two ranks of different nodes could each wait for a rank that waits in a collective of its
own node.

ZeRO ends its reduction with an *epilogue*, which reduces the remaining gradients and collects this
rank's shard in ``averaged_gradients``. The exchange is completed right after that epilogue.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends.gradients.autograd import after_node
from consensus_opt.engines.deepspeed.gradient_edits import GradientEdits
from consensus_opt.engines.deepspeed.repeats import RepeatedGradients
from consensus_opt.engines.deepspeed.slices import Slice, find_slices
from consensus_opt.engines.deepspeed.storage import ShardedWeights, WholeWeights
from consensus_opt.gradient_sync.buckets import HookedAverager, divide, start_bucket
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import BUCKET_VALUES, bucket_values
from consensus_opt.log import LOG
from consensus_opt.patching import WeakHook, patched, require
from consensus_opt.transports import Transport

_IN_FLIGHT = 4
"""Each bucket in flight costs memory. This many can overlap encoding, sending and decoding."""
_BUCKETS_PER_GRADIENT = 2
"""How many buckets one gradient may start. After a large reduction, more would stall the pass."""

_EPILOGUE = "independent_gradient_partition_epilogue"
PARTITIONS = "_DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition"
_AT_STAGE_3 = f"{PARTITIONS} reduce_and_partition_stream"
_BELOW_STAGE_3 = (
    "params_already_reduced get_param_id get_param_gradient_attribute all_grad_tensors "
    "reduction_stream reduce_gradients reduce_independent_p_g_buckets_and_remove_grads "
    "use_grad_accum_attribute params_in_partition first_offset"
)


def check_names(zero: Any, stage: int) -> None:
    """Raise ``ImportError`` if ZeRO's optimizer lacks a name that the exchange needs."""
    of_stage = _AT_STAGE_3 if stage == 3 else _BELOW_STAGE_3
    require("deepspeed", zero, f"averaged_gradients dp_process_group {_EPILOGUE} {of_stage}")


class ZeROAverager(HookedAverager):
    """Averages this rank's ZeRO shard of the gradients with the same shard of the other workers.

    The exchange of the first step blocks, because only ZeRO's epilogue shows where the slice of
    each parameter lies. Later steps overlap it with the backward pass, until a parameter
    receives two gradients in one pass. A slice that changes after it was sent is averaged again.
    """

    _may_overlap = True

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        zero = engine.optimizer
        self._engine = engine
        self._zero = zero
        self._stage = engine.zero_optimization_stage()
        groups = zero.fp16_groups if self._stage == 3 else zero.bit16_groups
        self._group_of = {p: i for i, group in enumerate(groups) for p in group}
        super().__init__(self._group_of, exchange, transport)

        self._unsharded = {name: _unsharded(p) for name, p in self._parameters.items()}
        self._bucket_size = bucket_size(self._group_of, self._stage, zero.dp_process_group.size())
        self._slices: dict[str, Slice] = {}
        self._in_flight: deque[Callable[[], None]] = deque()  # each finishes a bucket
        self._unreduced: deque[str] = deque()  # what _reduce_next() has yet to hand to ZeRO
        self._is_averaged = False
        self._repeats = RepeatedGradients(zero)
        self._edits = GradientEdits(transport)
        self._storage = ShardedWeights(zero) if self._stage == 3 else WholeWeights(zero)
        exchange.storage = self._storage
        self._make_plan()

        self._overlaps = False
        # Stage 1 reduces only after the pass, and turning its overlap_comm on would break
        # no_sync(). So this class hands it the gradients during the pass.
        self._drives_reduction = self._may_overlap and self._stage == 1 and not zero.overlap_comm
        self._undo.callback(self._repeats.stop_watching)
        if self._drives_reduction:
            reduce_rest = WeakHook(self._reduce_rest)
            self._wrap("reduce_gradients", lambda _original, **_: reduce_rest())
        self._wrap(_EPILOGUE, partial(_call_after, WeakHook(self._after_epilogue)))
        if self._stage < 3 and hasattr(zero, "average_tensor"):
            self._wrap("average_tensor", partial(_reduce_and_record, zero))
        if self._may_overlap:
            self._warn_if_blocking()

    def _wrap(self, name: str, around: Callable[..., Any]) -> None:
        """Let a method of ZeRO call ``around(original, ...)``, until this averager is removed."""
        replacement = partial(around, getattr(self._zero, name))
        self._undo.enter_context(patched(self._zero, **{name: replacement}))

    def _warn_if_blocking(self) -> None:
        size = self._engine.zero_reduce_bucket_size()
        total = sum(parameter.numel() for parameter in self._unsharded.values())
        if dist.get_rank() == 0 and size > max(self._bucket_size, total / 4):
            LOG.warning(
                "The backward pass cannot hide the exchange of gradients, because "
                f'"reduce_bucket_size" is {size:,} for {total:,} parameters; leave it out, or if '
                f"the job begins with local steps, set it to {self._bucket_size}."
            )

    def _make_plan(self) -> None:
        """Divide all parameters into buckets, including those of which this rank holds nothing."""
        ordered = {name: self._unsharded[name] for name in self._order}
        self._plan = list(divide(ordered, self._bucket_size))
        self._unreduced = deque(self._order)

    # ------------------------------------------------------------------ during the backward pass

    def _arrive(self, parameter: Any) -> None:
        """Handle a parameter's new gradient; this runs in the parameter's hook."""
        self._mark(is_averaged=False)
        engine = self._engine
        if not self._may_overlap or engine.is_deepcompile_active() or engine.inside_no_sync_ctxt:
            return
        name = self._names[id(parameter)]
        is_last = is_last_pass(self._engine)
        if self._stage == 3 or (self._drives_reduction and is_last):
            self._repeats.watch(parameter, partial(WeakHook(self._before_repeat), name))
        is_whole = getattr(parameter, "ds_grad_is_ready", True)  # a tiled layer has several parts
        if is_whole and is_last:
            after_node(partial(self._advance, name))

    def _before_repeat(self, name: str) -> None:
        """Keep a parameter's next gradient apart from an earlier one that ZeRO has taken."""
        parameter = self._parameters[name]
        if self._drives_reduction and name not in self._unreduced:
            self._repeated.add(name)
            self._repeats.divert(parameter)
        elif self._stage == 3 and parameter.grad is None:
            with self._on_stream(joins=False):
                self._finish_buckets()  # one of them may write to this partition
                self._repeats.set_aside(getattr(self._zero, PARTITIONS)[parameter.ds_id])

    def _advance(self, name: str) -> None:
        """Record a gradient after all its hooks have run, and send the buckets that are ready."""
        self._note_arrival(name)
        if not self._drives_reduction:
            self._send_reduced()
        elif self._overlaps:
            while self._unreduced and self._unreduced[0] in self._arrived:
                self._reduce_next()

    def _reduce_next(self) -> None:
        """Hand the next gradient to stage 1, which reduces it in the node; collective there."""
        name = self._unreduced.popleft()
        parameter = self._parameters[name]
        if self._zero.get_param_gradient_attribute(parameter) is not None:
            group = self._group_of[parameter]
            self._zero.reduce_independent_p_g_buckets_and_remove_grads(parameter, group)
            self._send_reduced()

    def _reduce_rest(self) -> None:
        """Reduce the gradients that are left after the pass; this replaces ``reduce_gradients``."""
        while self._unreduced:
            self._reduce_next()
        epilogue = getattr(self._zero, _EPILOGUE)
        epilogue()

    def _send_reduced(self) -> None:
        """Start the next buckets of the plan, if the node has reduced all of their gradients."""
        for _ in range(_BUCKETS_PER_GRADIENT):
            if self._overlaps and self._plan and all(map(self._is_reduced, self._plan[0])):
                with self._on_stream(joins=False):
                    self._send(self._plan.pop(0), self._slice_before_epilogue)

    def _is_reduced(self, name: str) -> bool:
        zero = self._zero
        parameter = self._parameters[name]
        if self._stage == 3:
            return name in self._arrived and parameter.grad is None
        return bool(zero.params_already_reduced[zero.get_param_id(parameter)])

    # ------------------------------------------------------------------ slices and buckets

    def _find_slices(self) -> Iterator[tuple[Any, Slice]]:
        return find_slices(self._zero, self._stage)

    def _shard(self) -> dict[tuple[int, int], Tensor]:
        """Return the flat gradients of this rank's shard, by the group and position of a slice."""
        return {
            (group, position): gradient.reshape(-1)
            for group, gradients in sorted(self._zero.averaged_gradients.items())
            for position, gradient in enumerate(gradients)
        }

    def _slice_before_epilogue(self, name: str) -> Tensor:
        """Return a reduced slice, in the memory in which ZeRO's epilogue will leave it.

        Below stage 3, this adds the gradient to those of the step's earlier passes, if any.
        """
        zero = self._zero
        parameter = self._parameters[name]
        own = self._slices[name]
        accumulates_in_fp32 = hasattr(zero.averaged_gradients.get(own.group), "flat_partition")
        if accumulates_in_fp32:
            return self._slice_in_shard(name)
        if self._stage == 3:
            gradient: Tensor = getattr(zero, PARTITIONS)[parameter.ds_id]
        else:
            gradient = zero.get_param_gradient_attribute(parameter)
            earlier = zero.all_grad_tensors.get(own.group)
            if earlier:
                accumulated = earlier[own.unpadded_position]
                accumulated.add_(gradient)
                gradient.zero_()  # the epilogue adds it again
                gradient = accumulated
        return gradient.view(-1)[own.start : own.start + own.size]

    def _slice_in_shard(self, name: str) -> Tensor:
        """Return a slice as a view of ZeRO's ``averaged_gradients``."""
        own = self._slices[name]
        gradients: list[Tensor] = self._zero.averaged_gradients[own.group]
        if self._stage == 3 and not self._parameters[name].requires_grad:
            # The slice needs the same dtype as on the nodes where the parameter is not frozen.
            dtype = self._zero.gradient_accumulation_dtype
            gradients[own.position] = gradients[own.position].to(dtype)
        return gradients[own.position].view(-1)[: own.size]

    @torch.no_grad()
    def _send(self, planned: list[str], slice_of: Callable[[str], Tensor], tag: str = "") -> None:
        """Start to average this rank's slices of a bucket. Each ``tag`` has its own residuals."""
        names = {self._slices[name].key + tag: name for name in planned if name in self._slices}
        if not names:
            return
        self._finish_buckets(leave=_IN_FLIGHT - 1)
        gradients = {key: slice_of(name) for key, name in names.items()}
        wholes = {key: self._unsharded[name] for key, name in names.items()}
        device = self._parameters[planned[0]].device  # offloaded gradients are on the host
        on_device = {key: gradient.to(device) for key, gradient in gradients.items()}
        parameters = [] if tag else [self._parameters[name] for name in names.values()]
        bucket = start_bucket(self._exchange, on_device, wholes, parameters)
        self._in_flight.append(partial(bucket.finish, list(gradients.values())))

    def _finish_buckets(self, leave: int = 0) -> None:
        """Replace the slices of the oldest buckets by their means, until ``leave`` remain."""
        while len(self._in_flight) > leave:
            finish = self._in_flight.popleft()
            finish()

    def _average_again(self, names: set[str], tag: str = "") -> None:
        """Replace these slices of the shard by their mean over the workers; collective."""
        for planned in self._plan:
            self._send([name for name in planned if name in names], self._slice_in_shard, tag)
        self._finish_buckets()

    # ------------------------------------------------------------------ after the backward pass

    def _after_epilogue(self) -> None:
        self._mark(is_averaged=False)
        self._end_repeats()
        if self._engine.is_gradient_accumulation_boundary():
            self._finish()

    def _end_repeats(self) -> None:
        self._repeats.stop_watching()
        if self._repeats.aside:
            with self._on_stream():
                self._finish_buckets()
                self._repeats.put_back()

    def before_update(self) -> None:
        """Average whatever still differs between the workers' shards; collective.

        That is the whole shard if the backward pass could not know that it was the step's last.
        """
        self._end_repeats()
        # Stage 3 looks for an overflow on its own stream. Even if nothing is left to average,
        # that stream has to wait for what the script has written to the gradients.
        with self._on_stream():
            if self._is_averaged:
                edited = self._edits.find(self._shard(), self._slices)
                # The script may have rescaled these slices, so the residuals of the backward pass
                # would not fit.
                self._average_again(edited, tag=" edited")
            else:
                self._finish()
        self._is_averaged = False

    def _finish(self) -> None:
        """Send the remaining buckets, and wait until the shard holds the mean; collective."""
        if not self._slices:
            self._storage.slices = {id(parameter): own for parameter, own in self._find_slices()}
            self._slices = {self._names[key]: own for key, own in self._storage.slices.items()}
        with self._on_stream():
            while self._plan:
                self._send(self._plan.pop(0), self._slice_in_shard)
            compared = self._comparison.start([*self._parameters.values()])
            repeated = self._agree()  # collective over all ranks of the job
            self._finish_buckets()
            compared.wait()
            self._make_plan()
            if repeated and self._overlaps:  # they may have been sent before they were complete
                if self._drives_reduction:
                    self._add_diverted(repeated)
                self._average_again(repeated)
        is_first = self._may_overlap and not self.has_run
        self._overlaps = not repeated and (self._overlaps or is_first)
        self.has_run = True
        self._mark(is_averaged=True)

    @torch.no_grad()
    def _add_diverted(self, names: set[str]) -> None:
        """Add the gradients that came too late for stage 1 to the shard; collective in the node."""
        for name in sorted(names):
            late = self._repeats.reduce_diverted(self._parameters[name])
            own = self._slices.get(name)
            if own is not None:
                self._slice_in_shard(name).add_(late.narrow(0, own.start, own.size))

    @torch.no_grad()
    def _mark(self, is_averaged: bool) -> None:
        """Record whether the shard is averaged, and rescale it if the script asks for a sum.

        The exchange returns a mean, which is then multiplied by the number of workers. If another
        backward pass follows, that is undone, because the shard will be exchanged again.
        """
        wants_sum = not getattr(self._zero, "gradient_average", True)
        if wants_sum and is_averaged != self._is_averaged:
            rescale = Tensor.mul_ if is_averaged else Tensor.div_
            for name in self._slices:
                rescale(self._slice_in_shard(name), self._exchange.ranks)
        self._is_averaged = is_averaged

    @contextmanager
    def _on_stream(self, joins: bool = True) -> Iterator[None]:
        """Run the block on ZeRO's reduction stream, after the work of the current stream.

        If ``joins`` is true, the current stream then waits for the work of the block.
        """
        name = "reduction_stream" if self._stage < 3 else "reduce_and_partition_stream"
        stream = getattr(self._zero, name)
        if stream is None or (self._stage < 3 and not self._zero.overlap_comm):
            yield
            return
        device = torch.get_device_module(stream.device)
        current = device.current_stream(stream.device)
        stream.wait_stream(current)
        with device.stream(stream):
            yield
        if joins:
            current.wait_stream(stream)


def bucket_size(parameters: Iterable[Any], stage: int, ranks: int) -> int:
    """Return the size of a bucket in values of unsharded parameters, for a worker of ``ranks``.

    The size is chosen so that the buckets in flight hold about a sixth of a rank's shard.
    """
    trained = sum(_unsharded(p).numel() for p in parameters if p.requires_grad)
    shard = trained // ranks
    per_rank = min(BUCKET_VALUES, bucket_values(shard // 2))
    # Stage 3 divides each parameter among the ranks. Below it, one rank may hold a whole bucket.
    return per_rank * ranks if stage == 3 else per_rank


def _unsharded(parameter: Any) -> Tensor:
    """Return a meta tensor with a parameter's full shape, and the dtype in which ZeRO reduces it.

    Under autocast ZeRO has a separate bucket for each such dtype, so the plan needs them too.
    """
    shape = getattr(parameter, "ds_shape", parameter.shape)
    dtype = getattr(parameter, "comm_dtype", parameter.dtype)
    return torch.empty(shape, dtype=dtype, device="meta")


def _reduce_and_record(
    zero: Any, original: Callable[..., Any], tensor: Tensor, *args: Any, **kwargs: Any
) -> Any:
    """Keep the allocator from reusing a gradient while ZeRO's reduction stream works on it.

    With our small buckets, a large gradient bypasses ZeRO's buffer. DeepSpeed before 0.20.2 frees
    it as soon as its reduction is queued, so the backward pass could overwrite it.
    """
    if zero.overlap_comm and zero.reduction_stream is not None:
        tensor.record_stream(zero.reduction_stream)
    return original(tensor, *args, **kwargs)


def _call_after(callback: Callable[[], None], original: Callable[[], None]) -> None:
    original()
    callback()


def is_last_pass(engine: Any) -> bool:
    """Tell whether the running backward pass ends gradient accumulation, and gets reduced."""
    reduces = engine.enable_backward_allreduce and not engine.inside_no_sync_ctxt
    return bool(reduces and engine.is_gradient_accumulation_boundary())
