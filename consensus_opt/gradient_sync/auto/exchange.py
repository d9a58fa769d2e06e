"""The exchange of ``auto()``: it sends buckets exactly, in 4 bits or as low-rank factors.

Each rank times its own passes. The next pass sends the times to all ranks, in the header of the
small message that follows its buckets (see ``comparison``). The ranks choose at the end of a pass,
which all of them reach, even those that have run out of data. A choice takes effect with the next
bucket. Once a CUDA graph captures a bucket the method stays, because a graph can only repeat what
an earlier pass has set up.
"""

import time
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.gradient_sync.auto import wording
from consensus_opt.gradient_sync.auto.candidates import (
    EXACT,
    Candidate,
    Conditions,
    candidates,
    for_link,
    tolerance_for,
)
from consensus_opt.gradient_sync.auto.choice import Chooser, Probed
from consensus_opt.gradient_sync.checker import PassTimes
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.link import probe_of
from consensus_opt.gradient_sync.low_rank.exchange import LowRankExchange
from consensus_opt.gradient_sync.messages import Messages
from consensus_opt.methods.auto import Auto
from consensus_opt.methods.description.calls import as_call
from consensus_opt.methods.low_rank import LowRank
from consensus_opt.transports.link import MOST_BYTES
from consensus_opt.transports.tensors import is_capturing, without_autocast
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.step_timer import Stopwatch

_HOST = torch.device("cpu")
_SHORTEST_PASS = 1e-6
_RECENT_PASSES = 12
"""The size of a pass is averaged over this many passes, because passes may differ, as in a GAN."""
_PASSES_IN_A_PROBE = 16
"""No message of a probe is larger than the gradients of so many passes."""


class _Choice(NamedTuple):
    """A chosen method, and the text for the log that says on what grounds it was chosen."""

    candidate: Candidate
    facts: str


class _Size(NamedTuple):
    """The number of gradient values in one pass on this rank, and their bytes."""

    values: int = 0
    nbytes: int = 0


class AutoExchange(LowRankExchange):
    """Averages buckets exactly, in 4 bits or as factors, whichever ``Chooser`` has picked.

    It inherits the low-rank path, and bypasses it by calling ``Exchange`` for the other two.
    """

    def __init__(self, settings: Auto) -> None:
        self._given_link = settings.link
        self._allowed = candidates(settings.max_gap)
        super().__init__(LowRank(tolerance_for(settings.max_gap)))

    def connect(self, transport: Transport) -> None:
        """Choose anew, because the link may be another one."""
        super().connect(transport)
        self._present = self._allowed[-1]
        self._next: _Choice | None = None
        self._chooser: Chooser | None = None
        self._stopwatch = Stopwatch()
        self._device = _HOST
        self._ended = 0  # the number of passes
        self._sizes = deque([_Size()], maxlen=_RECENT_PASSES + 1)  # the last is under way
        self.checker.own_times = self.checker.agreed_times = PassTimes()
        self.checker.is_urgent = self._given_link is None
        if self.place.workers == 1:
            return
        if self._given_link is not None:
            self._present = for_link(self._allowed, self._given_link, self.place.workers)
            self._next = _Choice(self._present, f"is given link {self._given_link:g}.")
        elif self.across.batch:
            self._present = EXACT
            self._next = _Choice(EXACT, "finds no link between stacked workers.")
        else:
            self._chooser = Chooser(self._allowed, self._probe)

    @property
    def is_exact(self) -> bool:
        return self._present is EXACT

    @property
    def looks_ahead(self) -> bool:
        return self._present.is_low_rank

    # ------------------------------------------------------------------ a bucket

    def _prepare(
        self, flat: Tensor, gradients: tuple[Gradient, ...], parameters: Sequence[Tensor]
    ) -> Messages:
        """Apply a pending choice, and return the bucket's messages under the present method."""
        if is_capturing(flat.device):
            self._stay()
        elif self._next is not None:
            self._take(self._next)
        if self._chooser is not None:
            values, nbytes = self._sizes[-1]
            self._sizes[-1] = _Size(values + flat.numel(), nbytes + flat.nbytes)
            self._device = flat.device
        if self.looks_ahead:
            return super()._prepare(flat, gradients, parameters)
        return Exchange._prepare(self, flat, gradients, parameters)

    def _take(self, choice: _Choice) -> None:
        """Switch to the chosen method, and log the choice."""
        self._next = None
        self._present = choice.candidate
        if self.is_exact:
            Exchange.load(self, None)  # frees the residuals
        method = self._present.method
        line = f"At step {self.checker.step}, auto() {choice.facts}"
        self.checker.log.note_choice(method, f"{line} It chooses --method '{as_call(method)}'.")

    def _stay(self) -> None:
        """Keep the method of the last pass for good, because a CUDA graph is going to replay it."""
        if self._chooser is not None:
            self._chooser = None
            self._stopwatch = Stopwatch()
            self.checker.is_urgent = False
            self._next = _Choice(self._present, "cannot change what a CUDA graph has captured.")
        if self._next is not None:
            self._take(self._next)

    # ------------------------------------------------------------------ the end of a pass

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def end_pass(self) -> None:
        if self._chooser is not None:
            self._choose(self._chooser)
        coming = self._present if self._next is None else self._next.candidate
        if self.looks_ahead and coming.is_low_rank:
            super().end_pass()
        else:
            self.end_pass_without_factors()

    def _choose(self, chooser: Chooser) -> None:
        """Time the pass that ends here, and choose by the times that all ranks have; collective."""
        self._ended += 1
        self._sizes.append(_Size())
        self._stopwatch.stop(self._ended)
        for lap in self._stopwatch.take():
            busy = max(_SHORTEST_PASS, lap.computed - lap.in_script)
            self.checker.own_times = PassTimes(lap.clock, busy, lap.waited)
        if chooser.after_pass(self._ended, self.checker.agreed_times):
            self._next = _Choice(chooser.present, wording.measured(chooser))
        self._stopwatch.start(self._ended, self._device)

    def _probe(self) -> Probed:
        """Measure the link, and agree on what a pass sends over it; collective."""
        begun = time.perf_counter()
        probe = probe_of(self, self.shards, self._device)
        *recent, _ = self._sizes
        own = [fmean(each.values for each in recent), fmean(each.nbytes for each in recent)]
        with self.checker.log.probing(), self.waiting(_HOST):
            values, nbytes = probe.largest(own)
            most = round(_PASSES_IN_A_PROBE * nbytes / self.place.ranks)
            link = probe.measure(min(most, MOST_BYTES))
            (seconds,) = probe.largest([time.perf_counter() - begun])
        self.checker.log.bandwidth = link.bandwidth
        itemsize = nbytes / max(values, 1)
        conditions = Conditions(link, self.place.workers, values * self.shards.size, itemsize)
        return Probed(conditions, seconds)

    def figures(self) -> dict[str, Any]:
        found = super().figures()
        if self.looks_ahead:
            return found
        return {"quantization_error": None} if self.is_exact else {}
