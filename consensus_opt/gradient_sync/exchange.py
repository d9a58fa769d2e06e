"""The mean of a bucket of gradients over all ranks, in 2, 4 or 8 bits between the nodes.

Two nodes swap their messages. With more, each node owns a slice: it receives that slice from all,
averages it in fp32, and sends the mean back, quantized again. Either way a node sends as many
values as in a ring all-reduce. With 32 bits the nodes make an exact all-reduce instead.

Related work: Markov et al., "CGX", Middleware 2022; Jia et al., "SDP4Bit", NeurIPS 2024.
"""

import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from consensus_opt.gradient_sync.checker import Checker
from consensus_opt.gradient_sync.exact import ExactMessages
from consensus_opt.gradient_sync.layout import Gradient, Layout, Place
from consensus_opt.gradient_sync.messages import BucketMessages, Messages
from consensus_opt.gradient_sync.resharding import Resharding
from consensus_opt.gradient_sync.residuals import ErrorFeedback, Residuals, refuse_capture
from consensus_opt.gradient_sync.stages import Stages
from consensus_opt.gradient_sync.storage import Storage
from consensus_opt.log import LOG
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.patching import patched
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.tensors import is_capturing, without_autocast
from consensus_opt.transports.transport import Done, Pending, SoloTransport, Then, Transport

_STAGES: WeakKeyDictionary[Transport, Stages] = WeakKeyDictionary()
"""The stages of each transport, which all exchanges on that transport share.

Creating them is collective, and the copy of an optimizer has to connect without communicating.
"""


class Exchange:
    """Averages buckets of gradients over all ranks, and keeps their residuals between steps.

    Call :meth:`connect` once, then :meth:`start` for each bucket, and wait for what it returns. All
    ranks must start the same buckets, and wait for them, in the same order.

    Attributes:
        inside: The transport between the ranks of this node.
        across: The transport between this rank and its counterparts on the other nodes.
        place: The numbers of nodes and ranks, and the position of this rank among them.
        bytes_sent: Payload that this process has sent to other nodes.
        plain_bytes: What an all-reduce of the same buckets would have sent to other nodes.
        is_under_ddp: Whether the buckets are DDP's, so that DDP would have sent exactly these.
        wait_seconds: Time for which the script has blocked at the end of its backward passes.
        count: The number of buckets that have been sent to other nodes.
        sums: Set it to a list to measure the quantization error. Each bucket then appends a tensor
            with the squared norms of its error and of its gradients. None measures nothing.
        timing: Returns a context manager that times how long a device waits.
        checker: Sets up the check that the workers are identical, which is off at first.
        storage: Finds the weights that belong to the gradients; the route sets it.
        shards: The transport between the ranks over which this worker's model is sharded.
    """

    def __init__(self, bits: int) -> None:
        self.bits = bits
        self.bytes_sent = 0
        self.plain_bytes = 0
        self.count = 0
        self.is_under_ddp = False
        self.wait_seconds = 0.0
        self.sums: list[Tensor] | None = None
        self.timing: Callable[[torch.device], AbstractContextManager[object]] = nullcontext
        self.checker = Checker()
        self.storage = Storage()
        self.shards: Transport = SoloTransport()
        self._captured: dict[str, Messages] = {}
        self._residuals_of: str  # the ``_key`` under which the residuals were made
        self._resharding = Resharding()
        self.connect(SoloTransport())
        self.load(None)

    def connect(self, transport: Transport) -> None:
        """Use this transport from now on, without communicating."""
        self._stages: Stages | None = None
        *inside, across = transport.levels()
        self._transport = transport
        self.inside = inside[0] if inside else SoloTransport()
        self.across = across
        worker = None if across.batch else across.rank
        self.place = Place(across.size, worker, self.inside.size, self.inside.rank)
        self._layouts: dict[str, Layout] = {}

    def open(self) -> None:
        """Set up the threads and transports that carry the buckets (see ``stages``).

        The first bucket does this if nobody has before. The call is collective, unless an exchange
        on the same transport has already made the stages.
        """
        if self._stages is None and isinstance(self.across, PointToPoint) and self.across.size > 1:
            if self._transport not in _STAGES:
                _STAGES[self._transport] = Stages(self.across)
            self._stages = _STAGES[self._transport]
            self._stages.users += 1

    def close(self) -> None:
        """Undo :meth:`open` on all ranks, after all of them have finished their buckets."""
        stages = self._stages
        self._stages = None
        if stages is None:
            return
        stages.users -= 1
        if not stages.users:
            del _STAGES[self._transport]
            stages.close()

    def _opened(self) -> Stages:
        self.open()
        assert self._stages is not None
        return self._stages

    @property
    def ranks(self) -> int:
        """The number of ranks over which gradients are averaged."""
        return self.place.workers * self.place.ranks

    @property
    def is_exact(self) -> bool:
        """Whether buckets are all-reduced as they are."""
        return self.bits == EXACT_BITS

    @property
    def looks_ahead(self) -> bool:
        """Whether gradients are computed at weights shifted by an offset (see ``low_rank``)."""
        return False

    @property
    def is_captured(self) -> bool:
        """Whether a CUDA graph has captured buckets, which its replays will go on sending."""
        return bool(self._captured)

    # ------------------------------------------------------------------ a bucket

    @torch.no_grad()
    @without_autocast()
    def start(
        self, flat: Tensor, gradients: Sequence[Gradient], parameters: Sequence[Tensor] = ()
    ) -> Pending:
        """Start to replace a bucket by its mean over all ranks, in place; collective.

        Args:
            flat: The values of the gradients, one gradient after the other. For stacked workers it
                has a row for each worker.
            gradients: The name and size of each gradient in ``flat``.
            parameters: The parameter of each gradient. Leave it empty for a bucket that does not
                come from a backward pass.

        Returns:
            A handle. Call its ``wait()`` in the training thread before reading ``flat``.
        """
        place = self.place
        reduced: Pending = Done()
        if place.ranks > 1:  # the node first averages in full precision
            reduced = self.inside.start_mean(flat, flat)
        if place.workers == 1:
            return reduced
        messages = self._prepare(flat, tuple(gradients), parameters)
        if is_capturing(flat.device):
            self._opened().first.keep_for_replays(messages)
            self._captured[gradients[0].name] = messages
        else:
            self._count(messages)
        if place.worker is None:  # stacked workers send nothing
            messages.simulate()
            return Done()
        stages = self._opened()
        send = partial(messages.send, reduced, stages.outgoing)
        receive = partial(messages.receive, stages.second)
        start = partial(stages.start, send, receive, flat.device)
        if self._suits_ring(messages, stages.first):
            start = partial(stages.first.start_mean, flat, flat)
        with self._failing_together():
            resharded = self._reshard_loaded_residuals(messages)
            pending = start()
        return Then(Done(), partial(self._finish, Then(resharded, pending.wait), messages))

    def _reshard_loaded_residuals(self, messages: Messages) -> Pending:
        """After a load, move the residuals that an earlier release has cut differently."""
        if not isinstance(messages, BucketMessages):
            return Done()
        return self._resharding.start(messages.layout, self._residuals, self.inside, self.across)

    def _suits_ring(self, messages: Messages, across: PointToPoint) -> bool:
        """Tell whether gloo's own all-reduce can average this bucket, which costs the host less.

        It can in an exact exchange between two ranks, because a sum of two values does not depend
        on their order. Half precision is excluded, because it would be sent as fp32.
        """
        is_exact_pair = type(messages) is ExactMessages and self.ranks == 2
        return is_exact_pair and across.announces_receives and messages.flat.itemsize >= 4

    def _prepare(
        self, flat: Tensor, gradients: tuple[Gradient, ...], parameters: Sequence[Tensor]
    ) -> Messages:
        """Return the messages that average a bucket. The subclass of a codec overrides this."""
        if self.is_exact:
            return ExactMessages(flat, self.place)
        layout = self._layout(gradients, flat.device)
        residuals = self._own_residuals()
        return BucketMessages(flat, layout, self.place, residuals, self._zero_sums(layout))

    def _own_residuals(self) -> ErrorFeedback:
        """Return the residuals, after dropping any that were made for other bits or ranks."""
        self._drop_foreign_residuals()
        return self._residuals

    def _drop_foreign_residuals(self) -> None:
        if self._residuals_of != self._key:  # they were loaded from another rank, or another job
            self._residuals_of = self._key
            self._residuals = ErrorFeedback(Residuals(), Residuals())

    def _zero_sums(self, layout: Layout) -> Tensor | None:
        """Return the zeros to which a bucket adds its squared norms, or None if it measures none.

        A bucket in a CUDA graph always measures, because all replays run the same kernels. If
        several graphs capture a bucket, they share one tensor, since we cannot tell which one ran.
        """
        if not is_capturing(layout.device) and self.sums is None:
            return None
        earlier = self._captured.get(layout.gradients[0].name)
        if earlier is not None and earlier.sums is not None:
            return earlier.sums.zero_()
        return torch.zeros(2, dtype=torch.float64, device=layout.device)

    def _count(self, messages: Messages) -> None:
        """Add a bucket to the counters from which the record of a step is made."""
        self.count += 1
        self.bytes_sent += messages.bytes_sent
        self.plain_bytes += 2 * (self.place.workers - 1) * messages.plain_bytes // self.ranks
        if self.sums is not None and messages.sums is not None:
            self.sums.append(messages.sums)

    def count_replay(self) -> None:
        """Count the buckets that a CUDA graph has captured, if there are any."""
        for messages in self._captured.values():
            self._count(messages)

    def _layout(self, gradients: tuple[Gradient, ...], device: torch.device) -> Layout:
        """Return the layout of a bucket, which is cached until its gradients are regrouped."""
        layout = self._layouts.get(gradients[0].name)
        wanted = gradients, self.bits, device
        if layout is None or (layout.gradients, layout.bits, layout.device) != wanted:
            refuse_capture(device)
            layout = Layout(gradients, self.bits, self.place, device)
            self._layouts |= dict.fromkeys((gradient.name for gradient in gradients), layout)
        return layout

    @torch.no_grad()
    @without_autocast()
    def _finish(self, pending: Pending, messages: Messages) -> None:
        """Wait for the messages of a bucket, and give all ranks of the node the whole mean."""
        with self.waiting(messages.flat.device):
            pending.wait()
            if self.place.ranks > 1:  # only the training thread may call the node's NCCL
                messages.decode_shards(self.inside)

    def look_ahead(self) -> AbstractContextManager[None]:
        """Return a context manager inside which stacked workers must compute their gradients.

        It does nothing here. The low-rank exchange shifts the weights in it.
        """
        return nullcontext()

    def end_pass(self) -> None:
        """Let a subclass prepare the next pass, after all buckets are finished; collective."""

    def figures(self) -> dict[str, Any]:
        """Return fields for the record of a step.

        They are added to those that ``records`` computes for the quantizer, or replace them, as
        ``bits`` has to for another codec.
        """
        return {}

    def say(self, text: str, level: int = logging.INFO) -> None:
        """Write a line to the log on the first rank."""
        if not (self.place.worker or self.place.rank or self.shards.rank):
            LOG.log(level, "consensus_opt: %s", text)

    def start_gather(self, own: Tensor, rows: Tensor) -> Pending:
        """Start to all-gather a few CPU values between the workers; collective.

        ``rows`` receives a row for each worker, of which this worker's is ``own``. Messages that
        share the buckets' transport queue behind the buckets that have been started.
        """
        rows[self.place.worker] = own
        if self.place.workers == 1:
            return Done()
        stages = self._opened()
        if stages.first.waits_on_device:  # gloo carries them, beside the buckets of NCCL
            return stages.first.start_gather(own, rows)
        sends = [own.view(torch.uint8)] * len(rows)
        return self.start_all_to_all(sends, rows.view(torch.uint8).unbind())

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending:
        """Start an all-to-all of bytes between the workers, queued behind the started buckets."""
        stages = self._opened()
        send = partial(stages.outgoing.start_all_to_all, sends, receives)
        return stages.start(send, lambda sent: sent, sends[0].device)

    @contextmanager
    def waiting(self, device: torch.device) -> Iterator[None]:
        """Time a block that waits for messages; if it fails, make the peers fail too."""
        begun = time.perf_counter()
        with (
            self._failing_together(),
            self.timing(device),
            patched(self.checker.log, waits_since=time.monotonic()),
        ):
            yield
        self.wait_seconds += time.perf_counter() - begun

    @contextmanager
    def _failing_together(self) -> Iterator[None]:
        """After a failure, close the transports so that the peers fail too."""
        try:
            yield
        except RuntimeError:
            if self._stages is not None:
                self._stages.abandon()
            self._transport.abandon()
            raise

    # ------------------------------------------------------------------ checkpoints

    @property
    def _key(self) -> str:
        """The bits and this rank's place in the job; residuals are valid only for the same ones."""
        return json.dumps([self.bits, *self.place])

    def save(self) -> dict[str, Any] | None:
        """Return this rank's residuals; None if it has none yet."""
        sent = self._residuals.sent.save()
        if not sent:
            return None
        return {"of": self._residuals_of, "sent": sent, "means": self._residuals.means.save()}

    def load(self, saved: dict[str, Any] | None) -> None:
        """Load the result of :meth:`save`, or clear the residuals if ``saved`` is None.

        Residuals that were saved by another rank, or with other bits, are dropped at the next
        bucket. That costs the rounding error of one step.
        """
        saved = saved or {"of": self._key, "sent": [], "means": []}
        self._residuals_of = saved["of"]
        self._residuals = ErrorFeedback(Residuals(saved["sent"]), Residuals(saved["means"]))
        self._resharding.loaded = self._residuals.sent.names()
