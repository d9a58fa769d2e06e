"""``quantized_gradients()`` under DeepSpeed: the last backward pass of a step hides the exchange.

Under ZeRO a bucket starts when the node has reduced it, and the mean replaces the shard in place.
To save memory few buckets are in flight, so a rank may wait inside the pass. All ranks follow one
plan of whole parameters, so that this cannot deadlock with the collectives inside a node.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends.gradients.autograd import after_node
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.integrations.deepspeed._config import check_exchange
from consensus_opt.patching import WeakHook, require
from consensus_opt.quantized._buckets import HookedAverager, start_bucket
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import BUCKET_VALUES, bucket_values
from consensus_opt.rounds.monitoring.run_log import LOG
from consensus_opt.transports import Transport

_IN_FLIGHT = 4
"""Each bucket in flight costs memory. This many can overlap encoding, sending and decoding."""
_EPILOGUE = "independent_gradient_partition_epilogue"
_PARTITIONS = "_DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition"
_BELOW_STAGE_3 = (
    "params_already_reduced get_param_id get_param_gradient_attribute all_grad_tensors "
    "reduction_stream reduce_gradients reduce_independent_p_g_buckets_and_remove_grads"
)
"""The names of ZeRO's optimizer without which the exchange blocks."""


class _ModelAverager(HookedAverager):
    """Takes the place of the engine's all-reduce without ZeRO, also inside a worker."""

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        super().__init__(engine.module.parameters(), exchange, transport)
        self._engine = engine

    def _arrive(self, parameter: Any) -> None:
        if _is_last_pass(self._engine):
            after_node(partial(super()._arrive, parameter))  # the script's hooks may change it yet

    def _end_pass(self) -> None:
        """Leave it to the engine, which also averages after a pass that reaches no parameter."""

    def all_reduce(self, *_: Any, **__: Any) -> None:
        """Complete the exchange. As in DeepSpeed's own, a missing gradient becomes zero."""
        for parameter in self._parameters.values():
            if parameter.requires_grad and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        if not self._arrived:
            self._make_plan()
        self._finish()
        if not self._engine.gradient_average:  # "gradient_allreduce_op" is "sum"
            for each in self._gradients(self._parameters).values():
                each.detach().mul_(self._exchange.ranks)


class ShardAverager(HookedAverager):
    """Averages ZeRO's shard. The first step blocks, and shows where each parameter's slice lies."""

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        self._engine, self._stage = engine, engine.zero_optimization_stage()
        self._zero = zero = engine.optimizer
        groups = zero.fp16_groups if self._stage == 3 else zero.bit16_groups
        self._groups = {p: i for i, group in enumerate(groups) for p in group}
        super().__init__(self._groups, exchange, transport)
        self._whole = {name: _whole(p) for name, p in self._parameters.items()}
        self._most = bucket_size(self._groups, self._stage, zero.dp_process_group.size())
        self._slices: dict[str, tuple[int, int, int, slice]] = {}
        self._in_flight: deque[Callable[[], None]] = deque()
        self._overlaps = self._is_averaged = False
        self._make_plan()
        names = [_EPILOGUE, *(_PARTITIONS if self._stage == 3 else _BELOW_STAGE_3).split()]
        missing = [name for name in names if not hasattr(zero, name)]
        self._may_overlap = not missing
        self._feeds = self._stage == 1 and not zero.overlap_comm and not missing
        if self._feeds:
            zero.reduce_gradients = partial(lambda feed, **_: feed(), WeakHook(self._feed_rest))
        if _EPILOGUE not in missing:
            steps = getattr(zero, _EPILOGUE), WeakHook(self._after_epilogue)
            setattr(zero, _EPILOGUE, lambda: [step() for step in steps])
        size, total = engine.zero_reduce_bucket_size(), sum(map(torch.numel, self._whole.values()))
        if dist.get_rank() == 0 and (missing or size > max(self._most, total / 4)):
            LOG.warning(
                "The backward pass cannot hide the exchange of gradients, because %s.",
                f"this DeepSpeed lacks {missing[0]}; update consensus-opt"
                if missing
                else f'"reduce_bucket_size" is {size:,} for {total:,} parameters; leave it out',
            )

    def _make_plan(self) -> None:
        whole = {name: self._whole[name] for name in self._order if self._whole[name].numel()}
        self._plan, self._unfed = list(fill(whole, 8 * self._most, self._most)), deque(self._order)

    def _arrive(self, parameter: Any) -> None:
        self._mark(is_averaged=False)
        is_whole = getattr(parameter, "ds_grad_is_ready", True)  # a tiled layer has several parts
        if is_whole and _is_last_pass(self._engine) and not self._engine.is_deepcompile_active():
            after_node(partial(self._advance, self._names[id(parameter)]))

    def _advance(self, name: str) -> None:
        if name in self._arrived and self._overlaps:
            raise RuntimeError(
                "a parameter gets a second gradient in this backward pass, unlike in the first "
                "step, and quantized_gradients() may have sent it already; if activation "
                "checkpoints share it, write checkpoint(..., use_reentrant=False)"
            )
        self._repeated |= {name} & self._arrived.keys()
        self._arrived.setdefault(name, len(self._arrived))
        if not self._feeds:
            self._send_reduced()
        while self._feeds and self._overlaps and self._unfed and self._unfed[0] in self._arrived:
            self._feed()

    def _feed(self) -> None:
        """Let stage 1 reduce inside the pass; its ``overlap_comm`` would break ``no_sync()``."""
        zero, parameter = self._zero, self._parameters[self._unfed.popleft()]
        if zero.get_param_gradient_attribute(parameter) is not None:
            zero.reduce_independent_p_g_buckets_and_remove_grads(parameter, self._groups[parameter])
            self._send_reduced()

    def _feed_rest(self) -> None:
        while self._unfed:
            self._feed()
        getattr(self._zero, _EPILOGUE)()

    def _send_reduced(self) -> None:
        for _ in range(2):  # after one large reduction, more at once would stall the pass
            if self._overlaps and self._plan and all(map(self._is_reduced, self._plan[0])):
                with self._on_stream(joins=False):
                    self._send_next(self._before_epilogue)

    def _is_reduced(self, name: str) -> bool:
        zero, parameter = self._zero, self._parameters[name]
        if self._stage == 3:
            return name in self._arrived and parameter.grad is None
        return bool(zero.params_already_reduced[zero.get_param_id(parameter)])

    def _before_epilogue(self, name: str) -> Tensor:
        """Return a reduced slice, in the memory in which ZeRO's epilogue will leave it."""
        zero, parameter, (i, _, k, held) = self._zero, self._parameters[name], self._slices[name]
        if hasattr(zero.averaged_gradients.get(i), "flat_partition"):  # it accumulates in fp32
            return self._slice(name)
        if self._stage == 3:
            gradient: Tensor = getattr(zero, _PARTITIONS)[parameter.ds_id]
        else:
            gradient = newest = zero.get_param_gradient_attribute(parameter)
            if earlier := zero.all_grad_tensors.get(i):
                gradient = earlier[k].add_(newest)
                newest.zero_()  # the epilogue adds it again
        return gradient.view(-1)[held]

    def _slice(self, name: str) -> Tensor:
        i, j, _, held = self._slices[name]
        group: list[Tensor] = self._zero.averaged_gradients[i]
        if self._stage == 3 and not self._parameters[name].requires_grad:  # as on other nodes
            group[j] = group[j].to(self._zero.gradient_accumulation_dtype)
        return group[j].view(-1)[: held.stop - held.start]

    @torch.no_grad()
    def _send_next(self, find: Callable[[str], Tensor]) -> None:
        own = {"{} {}".format(*self._slices[n]): n for n in self._plan.pop(0) if n in self._slices}
        if own:
            if len(self._in_flight) == _IN_FLIGHT:
                self._in_flight.popleft()()
            held = {key: find(name) for key, name in own.items()}
            bucket = start_bucket(self._exchange, held, {k: self._whole[own[k]].shape for k in own})
            self._in_flight.append(partial(bucket.finish, list(held.values())))

    def _after_epilogue(self) -> None:
        self._mark(is_averaged=False)
        if self._engine.is_gradient_accumulation_boundary():
            self._finish()

    def before_update(self) -> None:
        """Average unless a backward pass has, which cannot know that it is a step's last one."""
        with self._on_stream():  # there stage 3 looks for an overflow, also in the script's writes
            if not self._is_averaged:
                self._finish()
        self._is_averaged = False

    def _finish(self) -> None:
        self._slices = self._slices or dict(self._find_slices())
        with self._on_stream():
            while self._plan:
                self._send_next(self._slice)
            self._overlaps = self._may_overlap = not self._agree() and self._may_overlap
            while self._in_flight:
                self._in_flight.popleft()()
        self._mark(is_averaged=True)
        self._make_plan()

    @torch.no_grad()
    def _mark(self, is_averaged: bool) -> None:
        """Make the mean a sum if the script asks for one, and a mean again for a further pass."""
        if is_averaged != self._is_averaged and not getattr(self._zero, "gradient_average", True):
            for each in map(self._slice, self._slices):
                (each.mul_ if is_averaged else each.div_)(self._exchange.ranks)
        self._is_averaged = is_averaged

    def _find_slices(self) -> Iterator[tuple[str, tuple[int, int, int, slice]]]:
        """Yield each slice's group, its index there with and without padding, and its values."""
        zero, rank = self._zero, self._zero.dp_process_group.rank()
        for i, group in zero.averaged_gradients.items():
            parts = (j for j, part in enumerate(group) if not hasattr(part, "_zero_padding"))
            held = zero.fp16_groups[i] if self._stage == 3 else zero.params_in_partition[i]
            for k, (j, parameter) in enumerate(zip(parts, held, strict=False)):
                start = zero.first_offset[i] if self._stage < 3 and k == 0 else 0
                size = group[j].numel()
                if self._stage == 3:  # it never clears its padding, where a NaN would stay
                    size = min(size, parameter.ds_numel - rank * size)
                if size > 0:
                    yield self._names[id(parameter)], (i, j, k, slice(start, start + size))

    @contextmanager
    def _on_stream(self, joins: bool = True) -> Iterator[None]:
        """Go on in the stream on which ZeRO reduces; the current one ``joins`` it at the end."""
        name = "reduction_stream" if self._stage < 3 else "reduce_and_partition_stream"
        stream = getattr(self._zero, name, None)
        if stream is None or (self._stage < 3 and not self._zero.overlap_comm):
            yield
            return
        device = torch.get_device_module(stream.device)
        stream.wait_stream(current := device.current_stream(stream.device))
        with device.stream(stream):
            yield
        if joins:
            current.wait_stream(stream)


def prepare(engine: Any, exchange: Exchange, transport: Transport) -> ShardAverager | None:
    """Raise ``ValueError`` for what cannot work; without ZeRO, take over all of the averaging."""
    check_exchange(engine.config, engine.module)
    require("deepspeed", engine, "enable_backward_allreduce inside_no_sync_ctxt")
    if stage := engine.zero_optimization_stage():
        own = "reduce_and_partition_stream" if stage == 3 else "params_in_partition first_offset"
        require("deepspeed", engine.optimizer, f"averaged_gradients dp_process_group {own}")
        return ShardAverager(engine, exchange, transport)
    require("deepspeed", engine, "buffered_allreduce_fallback")
    engine.buffered_allreduce_fallback = _ModelAverager(engine, exchange, transport).all_reduce
    return None


def bucket_size(parameters: Iterable[Any], stage: int, ranks: int) -> int:
    """Count the values of whole parameters in a bucket. Those in flight hold a sixth of a shard."""
    shard = sum(_whole(p).numel() for p in parameters if p.requires_grad) // ranks
    return min(BUCKET_VALUES, bucket_values(shard // 2)) * (ranks if stage == 3 else 1)


def _whole(parameter: Any) -> Tensor:
    """Describe a parameter. With autocast, ZeRO has a bucket for each dtype in which it reduces."""
    shape = getattr(parameter, "ds_shape", parameter.shape)
    return torch.empty(
        shape, dtype=getattr(parameter, "comm_dtype", parameter.dtype), device="meta"
    )


def _is_last_pass(engine: Any) -> bool:
    reduces = engine.enable_backward_allreduce and not engine.inside_no_sync_ctxt
    return bool(reduces and engine.is_gradient_accumulation_boundary())
