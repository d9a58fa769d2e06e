"""``max_bytes="link"`` decides from given measurements; no test here reads a clock."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from consensus_opt import ConsensusOptimizer, RoundRecord, StackedTransport, controlled_streaming
from consensus_opt.integrations.from_json import method_from_json
from consensus_opt.methods.link import Link, LinkSample, RoundTimes
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.steering_state import Reading, SteeringState

PARTS, WHOLE, STEP = 256, 1e6, 0.2
"""The parts of a model, its bytes in one bit, and the seconds of a step."""
LINK = Steering(max_bytes="link")


def reading(distance: float, link: LinkSample | None = None) -> Reading:
    """Both workers take the same step of length 1, so the default target is near 1."""
    return Reading(
        *(distance, distance, 1.0, distance, 100.0, 1e-6, 8 * WHOLE, WHOLE, 0.0),
        *(True, False, np.ones((2, 1)), link),
    )


@dataclass
class Job:
    """Control in a loop with a link whose rounds take ``trips * round_trip + bytes / bandwidth``.

    As in a real job, a round's times arrive with the next round's header.
    """

    bandwidth: float
    round_trip: float = 0.01
    trips: int = 1
    distance: float = 10.0
    overlaps: bool = True
    queues_header: bool = False
    steering: Steering = LINK
    state: SteeringState = field(default_factory=SteeringState)
    sample: LinkSample = field(default_factory=LinkSample)

    def step(self, seconds: float = STEP) -> float:
        """Make a round, and return how long it has taken."""
        bits = self.state.bits if self.state.exchanges else 1
        sent = WHOLE * bits * self.steering.size(self.state, PARTS) / PARTS
        taken = self.trips * self.round_trip + sent / self.bandwidth
        found = reading(self.distance, self.sample)
        self.state = self.steering.rule.observe(found, self.state, PARTS, 1.0)
        header = taken if self.queues_header else self.round_trip
        times = RoundTimes(header, taken - header, sent, self.trips, self.overlaps)
        self.sample = LinkSample(seconds, times)
        return taken

    def run(self, steps: int = 40) -> list[float]:
        return [self.step() for _ in range(steps)]


@pytest.mark.parametrize("trips", [1, 2])
@pytest.mark.parametrize("bandwidth", [2e5, 1e6, 4e6])
def test_rounds_fill_the_step_and_never_outlast_it(bandwidth: float, trips: int) -> None:
    job = Job(bandwidth, trips=trips)
    taken = job.run()
    assert max(taken) <= 0.8 * STEP + 1e-4
    assert min(taken[10:]) >= 0.8 * STEP - WHOLE / PARTS / bandwidth - 1e-4
    link = job.state.link
    assert (link.bandwidth, link.round_trip, link.step) == pytest.approx((bandwidth, 0.01, STEP))


def test_a_throttled_link_delays_four_steps_and_a_freed_one_is_used_as_soon() -> None:
    job = Job(4e6)
    job.run()
    job.bandwidth /= 10
    assert [each > STEP for each in job.run(20)] == [True] * 4 + [False] * 16
    job.bandwidth *= 10
    assert min(job.run(20)[4:]) > 0.75 * STEP


def test_first_headers_that_queue_behind_their_payload_do_not_inflate_the_budget() -> None:
    job = Job(1e5, round_trip=0.0005)
    job.step()
    job.queues_header = True
    assert max(job.run(20)) < 1.2 * STEP


def test_a_compilation_or_an_evaluation_does_not_raise_the_budget() -> None:
    job = Job(1e6)
    seconds = [100, *[STEP] * 10, 100, 100, *[STEP] * 10]
    assert max(map(job.step, seconds)) < STEP


def test_control_sends_less_than_the_budget_if_that_holds_the_distance() -> None:
    job = Job(1e6)
    job.run()
    job.distance = 0.1
    job.run()
    assert job.state.level == 1 / 64
    job.bandwidth *= 4
    job.run(10)
    assert job.state.level == 1 / 64


@pytest.mark.parametrize(("bandwidth", "bits"), [(2e7, 0), (1.5e8, 1), (1e9, 4)])
def test_a_step_blocks_for_at_most_a_tenth_of_its_time(bandwidth: float, bits: int) -> None:
    job = Job(bandwidth)
    taken = job.run(60)
    assert job.state.exchanges * job.state.bits == bits
    assert job.state.level == 1 + bits
    assert taken[-1] <= (0.1 if bits else 0.8) * STEP


@pytest.mark.parametrize(("bandwidth", "share"), [(1e3, 0.0625), (6e5, 0.09), (1e9, 0.125)])
def test_the_budget_stays_between_the_two_shares(bandwidth: float, share: float) -> None:
    job = Job(bandwidth, steering=Steering(max_bytes="link", min_share=0.0625, max_share=0.125))
    job.run()
    assert job.state.level == pytest.approx(share)
    assert not job.state.exchanges
    assert job.state.limited


def test_a_link_that_hides_nothing_gets_one_part_and_no_error() -> None:
    job = Job(1e3)
    assert job.run()[-1] == pytest.approx(0.01 + WHOLE / PARTS / 1e3)


@pytest.mark.parametrize("trips", [1, 2])
def test_bytes_add_half_to_a_latency_that_has_grown_beyond_the_step(trips: int) -> None:
    job = Job(1e6, trips=trips)
    job.run()
    job.round_trip = 0.5
    assert job.run(80)[-1] == pytest.approx(1.5 * 0.5 * trips, rel=0.02)


def test_a_header_that_queues_behind_the_payload_does_not_feed_the_budget() -> None:
    assert max(Job(1e6, queues_header=True).run(200)[10:]) < STEP


def test_without_a_thread_a_step_waits_for_a_tenth_of_its_time() -> None:
    assert Job(1e6, overlaps=False).run()[-1] == pytest.approx(0.01 + 0.1 * STEP, abs=0.004)


@pytest.mark.parametrize("options", [{"share": 1}, {"share": 3}, {"target": 2.2}])
def test_the_other_rules_keep_to_the_budget_too(options: dict[str, Any]) -> None:
    taken = Job(1e6, steering=Steering(max_bytes="link", **options)).run()
    assert 0.75 * STEP < taken[-1] <= max(taken) <= 0.8 * STEP + 1e-4


def test_waiting_for_a_late_rank_does_not_count_and_the_slower_direction_does() -> None:
    early = RoundTimes(0.31, 0.05, 1000, 1, True)
    late = RoundTimes(0.01, 0.02, 1000, 1, True)
    sample = LinkSample.of([0.1, 0.4, 0.1, 0.4], [early, late, early, late], workers=2)
    assert sample == LinkSample(0.4, RoundTimes(0.01, 0.05, 2000, 1, True))
    lacking = LinkSample.of([0.1, 0.4], [early, RoundTimes()], workers=2)
    assert Link().after(lacking, probe_bytes=0) == Link()


def test_another_word_is_refused_with_both_choices() -> None:
    with pytest.raises(
        TypeError, match=r"max_bytes is 'auto'.*10_000_000\), or max_bytes=\"link\""
    ):
        controlled_streaming(max_bytes="auto")
    with pytest.raises(ValueError, match=r'"max_bytes": "lnk".*valid integer.*; or .*link'):
        method_from_json({"method": "controlled_streaming", "max_bytes": "lnk"})


class Stacked:
    """Two simulated workers, which have no link."""

    def __init__(self, **options: Any) -> None:
        self.generator = torch.Generator().manual_seed(0)
        self.weight = nn.Parameter(torch.randn(1 << 15, generator=self.generator).repeat(2, 1))
        self.records: list[RoundRecord] = []
        self.optimizer = ConsensusOptimizer(
            torch.optim.Adam([self.weight], lr=1e-5),
            controlled_streaming(delay=1, **options),
            transport=StackedTransport(2),
            telemetry=self.records.append,
        )

    def train(self, steps: int) -> torch.Tensor:
        for _ in range(steps):
            self.weight.grad = torch.randn(self.weight.shape, generator=self.generator)
            self.weight.grad[:, :5000] = 0
            self.optimizer.step()
        return self.weight.detach()


def test_simulated_workers_have_no_budget() -> None:
    assert torch.equal(Stacked(max_bytes="link").train(20), Stacked().train(20))


def test_a_write_costs_one_reference_in_8_bits_which_keeps_zeros_and_catches_up() -> None:
    """The steps are so small that the rounding looks like a jump of the parameters."""
    training = Stacked(max_bytes="link", share=1)
    training.train(20)[:, :5000:2] = 0
    weights = training.train(60)
    large = [each.bytes_sent for each in training.records if each.bytes_sent > 10_000]
    assert large == [2 * 128 * 34 + 128 * 260]
    assert not weights[:, :5000:2].any()
    reference = training.optimizer.workers.state.compressors[0].buffers[0].flatten(1)
    assert torch.equal(reference[0], reference[1])
    assert (reference - weights)[:, 5120:].abs().mean() < 1e-4  # the rounding left 6e-3


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"min_share": 0.5}, 'needs max_bytes="link"'),
        ({"max_bytes": "link", "min_share": 2}, "at most 1"),
        ({"max_share": 0.5}, 'max_share is 0.5 .* needs max_bytes="link"'),
        ({"max_bytes": "link", "min_share": 0.5, "max_share": 0.25}, "write max_share=0.5 or more"),
    ],
)
def test_a_wrong_share_is_told_what_to_write(arguments: dict[str, object], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        controlled_streaming(**arguments)
