"""What a running job knows of its link: the bandwidth, the round trip, and the time of a step.

Each rank times its own rounds (``rounds/link_timer.py``), and sends the times with the next
header. All else is a pure function of those headers, so all ranks decide alike (contract C3).

A round of b bytes is taken to last ``trips * round_trip + b / bandwidth``. Whatever else delays it
counts as a lower bandwidth, so a budget settles where the round itself fits behind a step.
"""

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from consensus_opt.methods import tuning
from consensus_opt.methods.motion import rounded

_WINDOW = 5
"""Medians of so many rounds ignore two slow ones, and follow a change in the third."""
_FIRST_ROUNDS = 3
"""The link is unknown before so many rounds, of which one may hold a compilation."""
_LEAST_TRANSFER = 0.1
"""At least this share of a round is put down to its bytes, which bounds the bandwidth."""
_GROWTH = 4
"""Not tuned: one round raises the estimate of the round trip by at most this factor."""


class RoundTimes(NamedTuple):
    """How long a round took, on one rank or in the whole job. All are 0 if it was not timed.

    Attributes:
        header_seconds: From sending the header until those of all workers had arrived.
        payload_seconds: From then until the payload had arrived; negative if it came first.
        payload_bytes: What the rank, or a worker, sent.
        trips: The number of messages of which each had to wait for the one before.
        overlaps: Whether the messages could move while the step computed.
    """

    header_seconds: float = 0.0
    payload_seconds: float = 0.0
    payload_bytes: float = 0.0
    trips: float = 0.0
    overlaps: bool = False


class LinkSample(NamedTuple):
    """The seconds that the slowest rank computed in a step, and a round with the steps it spans."""

    step: float = 0.0
    round: RoundTimes = RoundTimes()
    span: int = 1

    @classmethod
    def of(cls, steps: Sequence[float], rounds: Sequence[RoundTimes], workers: int) -> LinkSample:
        """Combine what all ranks have measured; the result is empty if one of them has nothing.

        An early rank also waits for the late ones, so the last rank's header shows the link. That
        wait is over when the headers are in, and so the slowest payload counts from there.
        """
        if not all(steps) or not all(each.trips for each in rounds):
            return cls()
        times = RoundTimes(
            header_seconds=min(each.header_seconds for each in rounds),
            payload_seconds=max(each.payload_seconds for each in rounds),
            payload_bytes=sum(each.payload_bytes for each in rounds) / workers,
            trips=max(each.trips for each in rounds),
            overlaps=all(each.overlaps for each in rounds),
        )
        return cls(max(steps), times)


class Link(NamedTuple):
    """The estimates after the rounds so far; the same on all ranks.

    Attributes:
        rates: The bytes per second of a worker in the latest rounds.
        steps: The seconds of the latest steps.
        round_trip: The seconds that the exchange of a header takes.
        trips: As in the latest ``RoundTimes``.
        overlaps: The same.
        span: The steps behind which one round travels.
    """

    rates: tuple[float, ...] = ()
    steps: tuple[float, ...] = ()
    round_trip: float = 0.0
    trips: float = 0.0
    overlaps: bool = False
    span: int = 1

    def after(self, sample: LinkSample, probe_bytes: float) -> Link:
        """Return the estimates after one more round.

        A header may queue behind a payload. So only a round of at most ``probe_bytes`` can raise
        the round trip, or larger messages would justify ever larger ones. On a far link even its
        header may queue, so the round trip rises gradually.
        """
        times = sample.round
        seconds = times.header_seconds + times.payload_seconds
        if not (sample.step > 0 and times.payload_bytes > 0 and seconds > 0):
            return self
        round_trip = times.header_seconds
        if self.rates:
            is_probe = times.payload_bytes <= probe_bytes * sample.span
            round_trip = min(round_trip, self.round_trip * (_GROWTH if is_probe else 1))
        transfer = max(seconds - times.trips * round_trip, _LEAST_TRANSFER * seconds)
        return Link(
            rates=(*self.rates, rounded(times.payload_bytes / transfer))[-_WINDOW:],
            steps=(*self.steps, rounded(sample.step))[-_WINDOW:],
            round_trip=rounded(round_trip),
            trips=times.trips,
            overlaps=times.overlaps,
            span=sample.span,
        )

    @property
    def is_known(self) -> bool:
        """Whether enough rounds were timed for the properties below."""
        return len(self.rates) >= _FIRST_ROUNDS

    @property
    def bandwidth(self) -> float:
        """The bytes per second that a worker sends; small messages show less than the link has."""
        return median_low(self.rates)

    @property
    def step(self) -> float:
        """The seconds that a step computes."""
        return median_low(self.steps)

    @property
    def latency(self) -> float:
        """The seconds of a round without any bytes."""
        return self.trips * self.round_trip

    @property
    def hidden_bytes(self) -> float:
        """What a round in the background may send for each of its steps.

        If nothing can be hidden, steps have to wait anyway, and it is what adds little to that.
        """
        latency = self.latency / self.span
        hidden = tuning.LINK_FILL * self.step * self.overlaps - latency
        exposed = max(tuning.LINK_WAIT * self.step, tuning.LINK_BESIDE_LATENCY * latency)
        return self.bandwidth * max(hidden, exposed)

    @property
    def awaited_bytes(self) -> float:
        """What a blocking round may send, which is nothing unless the link is fast."""
        return self.bandwidth * max(0.0, tuning.LINK_WAIT * self.step - self.latency)
