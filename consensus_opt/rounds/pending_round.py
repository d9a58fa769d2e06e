"""``PendingRound`` sends a planned round of any method, in the foreground or in the background.

``plan.part`` says which elements are sent, ``plan.compressors`` how they are averaged, and a
``WriteBack`` how the result reaches the parameters. As in ``methods/force.py``, x_A is the workers'
mean, and x_C the centre toward which they are pulled.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, count
from typing import Any

import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.compression.parameters import Compressor
from consensus_opt.compression.parameters.mixing import mixed, transfers, weighted
from consensus_opt.methods import force
from consensus_opt.methods.averaging import Leader
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.latest_mean import Mean
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming import meter, parts
from consensus_opt.rounds.write_back import WriteBack
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import Pipeline, Preamble
from consensus_opt.transports.transport import Pending, Transport
from consensus_opt.worker.handshake import Agreement

_NO_PUSH = torch.zeros((), dtype=torch.float64, device="cpu")
_ALIGNMENT = 8
"""Half-precision elements in 16 bytes: NCCL is slow with messages that are not 16-byte aligned."""


class PendingRound:
    """One round. Call ``launch``, then ``wait`` for its messages, then enter ``applying``.

    Attributes:
        start: The state from which the round begins.
        gives_average: Whether each worker ends exactly at the average.
        bytes_sent: Payload of this round, once it is applied.
        agreed: What the headers say. It is set by ``note``.
    """

    def __init__(
        self, context: RoundContext, start: RoundState, plan: Plan, write_back: WriteBack
    ) -> None:
        self.context = context
        self.start = start
        self.plan = plan
        self.write_back = write_back
        self.bytes_sent = 0
        self._is_gathered = False
        self._timed = context.timer.latest_round if context.times_link else None
        x = write_back.parameters
        keeps = context.method.average_keeps
        self._buffers = self._originals = {name: start.buffers.get(name, x) for name in keeps}
        is_hard = plan.pull == 1.0 and plan.push == 0.0 and not keeps
        self.gives_average = is_hard and not write_back.adds_differences
        self._needs_mean = plan.push > 0 and not isinstance(context.method.average, Leader)
        self._of_buckets = [each for each in plan.compressors if isinstance(each, Compressor)]
        # Error feedback keeps the result in its own buffers. A background round then only sends.
        holds_result = any(each.holds_result(plan.matrices) for each in self._of_buckets[:1])
        self._holds_result = write_back.in_background and holds_result
        self._only_sends = self._holds_result and not write_back.adds_differences
        self._stage(is_hard)
        latest = context.latest_mean
        self._kept_mean = latest.buffer_for(context.method, x) if context.is_supervised else None
        self._mean = None if self.gives_average else self._kept_mean
        # The previous round's mean may still be unread, so write to scratch space.
        if self._mean is not None and write_back.in_background:
            self._mean = write_back.scratch.get("mean", x)
        self._compressors_before = plan.compressors  # a ModelCompressor changes only in apply()
        if self._of_buckets and write_back.in_background and not self._holds_result:
            self._buffers = {n: write_back.scratch.copy_of(n, b) for n, b in self._buffers.items()}
            self._compressors_before = [each.copy() for each in start.compressors]

    def _stage(self, is_hard: bool) -> None:
        # NCCL starts kernels in the order of their calls, so the model's own collectives would wait
        # for all buckets but the last. There a round is one message, and is gathered when applied.
        context = self.context
        on_nccl = context.transport.waits_on_device and self.write_back.x.device.type == "cuda"
        is_stateful = any(each.is_stateful for each in self.plan.compressors[:1])
        is_flat = on_nccl and self.write_back.in_background and is_hard and not is_stateful
        multiple = _ALIGNMENT * context.ranks_per_node if is_flat else 0
        self.write_back.stage(context, self.plan, multiple, is_read_only=self._only_sends)

    def launch(self, sends: Sequence[Tensor] = (), check: Preamble | None = None) -> None:
        """Start to send the parameters' buckets, and then the extensions' ``sends``.

        ``sends`` are averaged in place, in the foreground. ``check`` is a deferred comparison of
        the ranks, which runs in the background with the round.
        """
        transport = self.context.transport
        buckets = self._buckets()
        self._sends = self.context.cut(sends) if sends else None
        if self._sends is not None:
            phase = transport.size, self.start.exchanges, self.plan.outcome.exchanges
            matrices = self.context.method.average.matrices(*phase, nonnegative=True)
            buckets = chain(buckets, transfers(transport, self._sends, matrices))
        self.bytes_sent -= self.context.traffic()[0]
        self._pipeline = Pipeline(buckets, transport.window, self._on_arrival)
        with record_function("consensus_opt::launch"):
            if self.write_back.in_background:
                written = filter(None, [*self._buffers.values(), self._mean])
                rows = (row for buffers in written for row in buffers.rows)
                used = chain(self.write_back.tensors(), rows)
                device = self.write_back.x.device
                self._pipeline.run_in_background(transport, device, used, check, self._avoids_nccl)
            else:
                self._pipeline.launch()

    @property
    def _phases(self) -> int:
        """The number of messages of a one-bit round that have to follow each other."""
        return 2 if self.context.transport.size > 2 and not self.plan.matrices else 1

    @property
    def _avoids_nccl(self) -> bool:
        """Whether this is a one-bit round in two phases, of a model that is sharded.

        NCCL starts calls in order, so the all-gather with which that model's next step begins would
        wait for the first phase. One-bit messages are only copied, so gloo changes no result.
        """
        context = self.context
        is_one_bit = bool(self.plan.compressors) and not self._of_buckets
        return is_one_bit and self._phases == 2 and context.shards.size > 1

    def note(self, agreed: Agreement) -> None:
        """Keep what the headers of a streamed round say, until it is applied.

        A round that went ahead was planned with this rank's own learning rate.
        """
        self.agreed = agreed
        if agreed.measurements is not None:
            measured = meter.read(
                agreed, self.context.method, parts.cycle(self.context, self.start)
            )
            changes = self.plan.changes | {"peak_lr": max(self.start.peak_lr, agreed.lr)}
            self.plan = self.plan._replace(measured=measured, lr=agreed.lr, changes=changes)

    def _on_arrival(self) -> None:
        """Stop counting bytes: other calls may send between the last bucket and the write-back."""
        self.bytes_sent += self.context.traffic()[0]
        if self._timed is not None:
            self._timed.note_arrival(self._phases, overlaps=self.context.join is None)

    def _buckets(self) -> Iterator[Iterator[Pending]]:
        """Yield a generator for each bucket, which starts its messages.

        Once this iterator is exhausted, it holds no reference to the round.
        """
        transport = self.context.transport
        compressors = self._of_buckets
        if self._timed is not None:
            self._timed.note_launch(self.write_back.x.device)
        if self.start.has_arrived:  # a resumed run reads the result that the checkpoint holds
            compressors = [each.received() for each in compressors]
        if (transfer := self.write_back.transfer()) is not None:
            yield transfer
        elif self.write_back.flat:
            for values, result in self.write_back.flat:
                across, shard, out = transport.share(values, result)
                yield self._mix(0, compressors[0], across, shard, out)
        else:
            yield from map(self._send if self._only_sends else self._transfer, count(), compressors)

    def _send(self, bucket: int, compressor: Compressor) -> Iterator[Pending]:
        """Exchange the messages of one bucket, and leave the result in its compressor."""
        plan = self.plan
        values, _ = self.write_back.read(bucket)
        if plan.weight is not None and not self._needs_mean:
            values = weighted(values, plan.weight)
        across, shard, _ = self.context.transport.share(values, values)
        return compressor.send(across, shard, plan.mixing)

    def _transfer(self, bucket: int, compressor: Compressor) -> Iterator[Pending]:
        values, result = self.write_back.read(bucket)
        yield from self._mix(bucket, compressor, self.context.transport, values, result)
        self.write_back.write(bucket, result)

    def _mix(
        self, bucket: int, compressor: Compressor, transport: Transport, values: Tensor, out: Tensor
    ) -> Iterator[Pending]:
        """Compute the result of one bucket."""
        plan = self.plan
        if self.write_back.adds_differences:
            across, shard, difference = transport.share(values, out)
            yield from compressor.difference(across, shard, plan.matrices, difference)
            transport.put_together(out)
        elif self.gives_average:
            yield from mixed(transport, values, out, plan.matrices, compressor, plan.weight)
        else:
            with transport.scratch(values) as mean:
                weight = None if self._needs_mean else plan.weight  # a push needs x_A beside x_C
                yield from mixed(transport, values, mean, plan.matrices, compressor, weight)
                yield from self._move(bucket, values, mean)

    def _move(self, bucket: int, values: Tensor, mean: Tensor) -> Iterator[Pending]:
        """Pull one bucket toward x_C, and push it away from the mean or the leader."""
        transport = self.context.transport
        plan = self.plan
        pushes = plan.spread.pushes if plan.spread else _NO_PUSH.expand(transport.size)
        strengths = plan.pull, self.context.own(pushes)
        if self._mean is not None:
            self._mean.write(bucket, mean)
        if self._buffers:
            average: Any = self.context.method.average
            state = [buffer.read(bucket) for buffer in self._buffers.values()]
            force.move(values, mean, *strengths, average.target(mean, *state))
            average.update(mean, *state)
            for buffer, updated in zip(self._buffers.values(), state, strict=True):
                buffer.write(bucket, updated)
        elif plan.weight is not None and self._needs_mean:
            with transport.scratch(values) as target:
                yield from mixed(transport, values, target, None, weight=plan.weight)
                force.move(values, mean, *strengths, target)
        else:
            force.move(values, mean, *strengths)

    def wait(self) -> None:
        with record_function("consensus_opt::average"):
            self._pipeline.wait()
        if self._sends is not None:
            self._sends.store()

    def wait_for_arrival(self) -> None:
        """Let the training wait for the messages in the background; ``wait`` raises any error."""
        self._pipeline.wait_for_arrival()

    @property
    def waited(self) -> float:
        """Seconds that the host has blocked on this round in the background."""
        return self._pipeline.waited if self.write_back.in_background else 0.0

    @contextmanager
    def applying(self) -> Iterator[None]:
        """Write the result to the parameters when the block ends; the block may adjust it."""
        parameters = self.write_back.parameters
        if self.write_back.in_background:
            if parameters.has_moved():  # ``p.data = ...`` has moved values
                parameters = self.context.cut(parameters.tensors)
            parameters.load()
        self.bytes_sent -= self.context.traffic()[0]
        with self.write_back.applying(parameters, self._finish):
            yield
            self._keep_mean(parameters)
        self.bytes_sent += self.context.traffic()[0]
        parameters.store()

    def _keep_mean(self, parameters: Buckets) -> None:
        if self._kept_mean is None:
            return
        self.context.latest_mean.unread = Mean(parameters, self._kept_mean.rows)
        if self._mean is None:
            self._kept_mean.copy_(self.write_back.x)
        elif self._mean is not self._kept_mean:
            self._kept_mean.copy_(self._mean)

    def gather_in_node(self) -> None:
        """Give all ranks of this node the whole result; they call it after ``wait``.

        The result is gathered once. The script may write after that, so each call agrees again on
        whether the round may be applied.
        """
        context = self.context
        may_be_skipped = self.write_back.adds_differences and not self.plan.part.is_awaited
        if may_be_skipped and context.shards_overlap:
            self.write_back.agree_on_applying([context.shards])
        if not self._is_gathered:
            self._is_gathered = True
            self.write_back.gather_in_node(context.transport)
        elif may_be_skipped:
            self.write_back.agree_on_applying(context.transport.levels()[:-1])

    def _finish(self) -> None:
        """Finish a background round on the training thread: all-gather, decode, update buffers."""
        self.gather_in_node()
        if self._only_sends:
            received = [each.received() for each in self._of_buckets]
            Pipeline(map(self._transfer, count(), received), 1).wait()
        elif self._buffers is not self._originals:
            for name, original in self._originals.items():
                original.copy_(self._buffers[name])

    def saved(self, launched: RoundState) -> RoundState:
        """Return the state from which a resumed run repeats this round.

        Error feedback changes in place. So a checkpoint waits for the messages, saves their result,
        and a resumed run does not send them again.
        """
        if not self._holds_result:
            return replace(launched, compressors=self._compressors_before)
        try:
            has_arrived = launched.has_arrived or self._pipeline.settle()
        except RuntimeError:  # a peer has failed, which the next step reports
            return replace(launched, compressors=())
        compressors = self.plan.changes.get("compressors", launched.compressors)
        return replace(launched, compressors=compressors, has_arrived=has_arrived)
