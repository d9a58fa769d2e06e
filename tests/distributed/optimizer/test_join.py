"""Workers with different numbers of batches: ``optimizer.join()``.

The oracle trains plain optimizers side by side and applies the same matrix in each round: who has
ended answers with the model that it has. R130 to R132 are cases of the list of what goes wrong in
data loops.
"""

from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    RankMismatchError,
    consensus_control,
    gossip_sgd,
    local_sgd,
)
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, same, train, train_step
from tests.support.shared_jobs import selected
from tests.support.thoroughness import crossed, time_limit
from tests.support.uneven import (
    BATCHES,
    METHODS,
    assert_as_by_hand,
    leave_early,
    sgd,
    skip_a_step,
    stop_with_the_first,
    train_uneven,
)

N = 4


def train_everything(rank: int, cases: list[Any]) -> dict[tuple[str, str], dict[str, Any]]:
    return {
        (name, case): train_uneven(rank, name, BATCHES[case], timeout=20) for name, case in cases
    }


@pytest.fixture(scope="module")
def everything(request: pytest.FixtureRequest) -> list[dict[tuple[str, str], dict[str, Any]]]:
    cases = selected(request, crossed(METHODS, BATCHES), "name", "case")
    return run_ranks(N, train_everything, cases, timeout=time_limit(120))


@pytest.mark.parametrize(("name", "case"), crossed(METHODS, BATCHES))
def test_R130_R131_the_others_go_on_and_who_has_ended_answers_them(
    everything: list[dict[tuple[str, str], dict[str, Any]]], name: str, case: str
) -> None:
    outcomes = [each[name, case] for each in everything]
    assert_as_by_hand(outcomes, name, BATCHES[case])


def control_uneven(rank: int) -> list[tuple[Any, ...]]:
    """Gossip under control, whose measurements are of all workers."""
    model, records = mlp(), []
    method = consensus_control("ring", target=1e-6, during=(0.0, 1.0), max_exchanges=3)
    optimizer = ConsensusOptimizer(sgd(model), method, telemetry=records.append, timeout=20)
    with optimizer.join():
        for step in range((2, 6, 4, 6)[rank]):
            train_step(model, optimizer, step, rank)
    return [(r.step, r.exchanges, r.distance, r.target) for r in records]


def test_R130_all_ranks_make_the_same_controlled_rounds() -> None:
    each = run_ranks(N, control_uneven)
    assert all(records == each[0] for records in each)
    assert [step for step, *_ in each[0]] == [1, 2, 3, 4, 5, 6]
    # Four workers on a ring need two exchanges for the exact mean.
    assert [exchanges for _, exchanges, *_ in each[0]] == [2] * 6


# ---------------------------------------------------------------------------- stop with the first


def stop_in_all_ways(rank: int) -> list[dict[str, Any]]:
    return [
        stop_with_the_first(rank, 1, (5, 8, 7, 9)),
        stop_with_the_first(rank, 4, (5, 11, 12, 9)),
        stop_with_the_first(rank, 1, (3, 0, 3, 3)),
        stop_with_the_first(rank, 2, (4, 4, 4, 4)),
    ]


def test_R131_R132_all_stop_with_the_first_before_the_round_that_it_would_miss() -> None:
    each = run_ranks(N, stop_in_all_ways)
    every_step, fourth, none, alike = zip(*each, strict=True)
    assert [e["stopped"] for e in every_step] == [[(5, 5), (5, 10)]] * 4
    # With a round every 4 steps: the second epoch makes those after steps 8 and 12, and not 16.
    assert [e["stopped"] for e in fourth] == [[(a, 7), (b, 15)] for a, b in [(5, 5)] + 3 * [(7, 8)]]
    assert [e["stopped"] for e in none] == [[(0, 0), (0, 0)]] * 4
    assert [e["stopped"] for e in alike] == [[(4, 4), (4, 8)]] * 4
    assert all(e["distance"] == 0.0 for e in (*every_step, *none, *alike))


# ---------------------------------------------------------------------------- what else may happen


def call_inside(rank: int) -> dict[str, Any]:
    """Ranks 0 and 2 end after 2 steps; the others call everything that is collective."""
    model = mlp(seed=rank)
    model.append(nn.BatchNorm1d(3))
    optimizer = ConsensusOptimizer(
        sgd(model), gossip_sgd("ring"), model=model, broadcast=False, timeout=20
    )
    seen: dict[str, Any] = {}
    with optimizer.join():
        for step in range(2 if rank in (0, 2) else 4):
            train_step(model, optimizer, step, rank)
            if step == 2:
                seen["own"] = flat(model)
                with optimizer.averaged():
                    seen["mean"] = flat(model)
                seen["restored"] = flat(model)
                seen["distance"] = optimizer.consensus_distance()
        seen["end"] = flat(model)
    seen["after"] = flat(model)
    optimizer.synchronize()
    seen["synchronized"] = flat(model)
    return seen


def test_collective_calls_inside_are_answered_too() -> None:
    each = run_ranks(N, call_inside)
    left = [each[1], each[3]]
    for seen in left:
        assert same(seen["mean"], left[0]["mean"])
        assert not same(seen["mean"], seen["own"])
        assert same(seen["restored"], seen["own"])
        assert seen["distance"] == left[0]["distance"] > 0
    final = torch.stack([seen["after"] for seen in each]).mean(0)
    for seen in each:
        torch.testing.assert_close(seen["synchronized"], final)


def test_a_block_inside_another_one_is_refused_with_what_to_write() -> None:
    models = [mlp(), mlp()]
    one, other = (ConsensusOptimizer(sgd(model), local_sgd(2)) for model in models)
    with pytest.raises(ZeroDivisionError), one.join():
        _ = 1 / 0
    for inner in (one, other):
        with one.join(), pytest.raises(RuntimeError, match=r"one block.*DistributedSampler"):
            inner.join().__enter__()
    with other.join():
        train_step(models[1], other, 0, 0)


def join_with_even_data(rank: int) -> list[Tensor]:
    parameters = []
    for join in (False, True):
        for name in ("local_sgd_2", "ring"):
            model = mlp()
            optimizer = ConsensusOptimizer(sgd(model), METHODS[name][0], timeout=20)
            with optimizer.join() if join else nullcontext():
                train(model, optimizer, range(5), rank)
            parameters.append(flat(model))
            train(model, optimizer, range(5, 7), rank)
            parameters.append(flat(model))
    return parameters


def test_with_equally_many_batches_join_changes_no_bit() -> None:
    for parameters in run_ranks(N, join_with_even_data):
        assert same(parameters[:4], parameters[4:])


def one_is_outside(rank: int) -> str:
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), local_sgd(1), timeout=20)
    try:
        with nullcontext() if rank == 2 else optimizer.join():
            train(model, optimizer, range(3), rank)
    except RankMismatchError as error:
        return str(error)
    return "nothing"


def test_a_rank_that_does_not_join_is_named_on_every_rank() -> None:
    texts = run_ranks(N, one_is_outside)
    assert len(set(texts)) == 1
    assert "ranks [2] differ from the other 3: rank 2 has 'join: None' instead of" in texts[0]


@pytest.mark.parametrize("name", ["local_sgd_2", "ring"])
def test_R132_without_join_who_left_is_named_and_join_is_recommended(name: str) -> None:
    outcomes = run_ranks(N, leave_early, name)
    for rank in (0, 2, 3):
        kind, text = outcomes[rank]
        assert kind == "PeerError"
        assert "rank 1 does not answer" in text
        assert "if a rank has fewer batches" in text
        assert "'with optimizer.join():' around the loop" in text


def test_R132_who_left_for_another_collective_call_is_named_at_once() -> None:
    for kind, text in run_ranks(N, leave_early, "local_sgd"):
        assert kind == "RankMismatchError"
        assert "rank 0: step(), rank 1: synchronize()" in text
        assert "'with optimizer.join():' around the loop" in text


def test_R003_a_rank_that_skips_a_step_is_named_when_a_round_lacks_it() -> None:
    for clock, rounds, text in run_ranks(N, skip_a_step, "local_sgd"):
        assert (clock, rounds) == (6, 5) or text != "nothing"
        assert "rank 0: step(), rank 1: synchronize()" in text
