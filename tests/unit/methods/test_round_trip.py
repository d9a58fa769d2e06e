"""Rounds of controlled streaming that stay in flight for several steps."""

import pytest
import torch

from consensus_opt import controlled_streaming, local_sgd
from tests.support.low_rank import Run, low_rank

MESSAGES = pytest.mark.parametrize("compress", ["1bit", "low_rank"])


@MESSAGES
def test_a_round_takes_the_bytes_of_its_steps_and_none_blocks(compress: str) -> None:
    run = Run(controlled_streaming(compress=compress, max_bytes=400, round_trip=4)).train(24)
    first, *records = run.records
    assert [(each.due_step, each.step) for each in records] == [(s, s + 2) for s in range(5, 22, 4)]
    assert not any(each.is_awaited for each in records)
    assert all(2 * 400 < each.bytes_sent / 2 <= 4 * 400 for each in records)
    assert first.bytes_sent < 400, "the reference copy needs no broadcast"


def test_signs_arrive_late_and_are_those_of_the_launch() -> None:
    """With equal magnitudes, one bit is exact. Worker m subtracts m in every step."""
    run = Run(controlled_streaming(share=1, round_trip=3), shapes=[(256,)])
    run.optimizer.param_groups[0]["lr"] = 1.0
    gaps = []
    for _ in range(6):
        run.x[0].grad = torch.tensor([[0.0], [1.0]]).expand(2, 256)
        run.optimizer.step()
        gaps.append(float((run.x[0][0] - run.x[0][1]).detach().mean()))
    assert gaps == pytest.approx([1, 2, 3, 4, 5, 6 - 1.5 * 3], rel=0.02)


def test_control_takes_the_steps_of_a_round_as_one() -> None:
    steps = []
    for round_trip in 1, 4:
        run = Run(controlled_streaming(round_trip=round_trip), shapes=[(4000,)]).train(80)
        state = run.optimizer._worker.state.steering
        steps.append(state.step / state.step_weight)
    assert steps[1] / steps[0] == pytest.approx(2, rel=0.15)  # the root of 4, for noise


@MESSAGES
@pytest.mark.parametrize("saved_at", [8, 9, 11])
def test_a_resumed_run_goes_on_with_the_round_in_flight(compress: str, saved_at: int) -> None:
    method = controlled_streaming(compress=compress, share=0.125, round_trip=4)
    whole = Run(method).train(saved_at)
    resumed = Run(method).load(whole.saved()).train(40 - saved_at)
    whole.train(40 - saved_at)
    assert [each.step for each in resumed.records] == [each.step for each in whole.records[2:]]
    assert resumed.distance() == pytest.approx(whole.distance(), rel=0.3)
    assert torch.equal(resumed.values(), whole.values()) == (saved_at == 8)


@pytest.mark.parametrize("written_at", [12, 13, 15])
def test_a_write_survives_the_round_in_flight(written_at: int) -> None:
    run = Run(low_rank(share=0.125, round_trip=4)).train(written_at)
    run.optimizer.param_groups[0]["lr"] = 0.0
    for p in run.x:
        p.data.fill_(1.0)
    assert (run.train(16).values() == 1).all()
    assert (run.reference() == 1).all()


def test_long_rounds_hold_the_workers_together() -> None:
    run, alone = (Run(each, 3).train(160) for each in (low_rank(round_trip=4), local_sgd(399)))
    assert run.distance() < 0.4 * alone.distance()
