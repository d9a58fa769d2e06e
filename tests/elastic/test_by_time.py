"""`optimizer.steps()`, and rounds by time. Steps take their time on a clock that the test moves."""

import warnings
from types import SimpleNamespace
from typing import Any

import pytest
from torch.optim.lr_scheduler import ChainedScheduler, ExponentialLR

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt.optimizer import steps
from tests.elastic.training import SILENCE, Training
from tests.support.harness import run_ranks

CASES = {
    "local SGD": (co.local_sgd(18), True),
    "delay": (co.diloco(18, delay=4), True),
    "gossip, overlap": (co.gossip_sgd("one_peer_exponential", 18, overlap=True), True),
    "seconds": (co.local_sgd(18), 9.0),
}


def train(rank: int, method: co.Method, by_time: Any) -> dict[str, Any]:
    training, rates, states = Training(method, rank), {}, []
    optimizer = training.optimizer
    by_epoch = ExponentialLR(optimizer, 0.5)
    if by_time is not True:
        training.scheduler = ChainedScheduler([training.scheduler])
    steps.time = SimpleNamespace(perf_counter=lambda: len(rates) * (3.0 if rank == 2 else 1.0))
    for step in optimizer.steps(72, training.scheduler, by_epoch, by_time=by_time, every=25):
        rates[step] = optimizer.param_groups[0]["lr"]
        training.step()
        if optimizer.clock % 25 == 0:
            by_epoch.step()
            states.append(training.state() | {"adam": None})
    assert rates == pytest.approx({s: 0.01 * 0.999**s * 0.5 ** (s // 25) for s in rates})
    return {"last period": sum(step >= 54 for step in rates), "states": states}


def train_all(rank: int) -> dict[str, Any]:
    warnings.simplefilter("error")
    return {name: train(rank, *case) for name, case in CASES.items()}


def check(found: list[dict[str, Any]], expected: list[int]) -> None:
    assert [each["last period"] for each in found] == expected
    assert found[0]["states"] == found[1]["states"] == found[2]["states"]
    assert [state["clock"] for state in found[0]["states"]] == [25, 50]


def test_a_slow_worker_skips_steps_and_keeps_schedules_and_evaluations() -> None:
    ranks = run_ranks(3, train_all)
    for name in CASES:
        check([rank[name] for rank in ranks], [9, 9, 3] if name == "seconds" else [18, 18, 6])


def be_a_node(node: Node) -> None:
    node.say("end", **train(node.number, *CASES["delay"]))


def test_it_does_so_in_an_elastic_job_too() -> None:
    with Site() as site:
        site.start_store(3, SILENCE)
        for _ in range(3):
            site.start(be_a_node)
        site.finish()
        check(sorted(site.events("end"), key=lambda event: event["node"]), [18, 18, 6])


def test_an_ordinary_loop_goes_on_from_the_clock() -> None:
    training = Training(co.local_sgd(4))
    training.step()
    assert [step for step in training.optimizer.steps(4) if training.step()] == [1, 2, 3]


def test_bad_arguments_are_refused_where_they_are_given() -> None:
    optimizer = Training(co.streaming()).optimizer
    with pytest.raises(ValueError, match="period must be at least 4"):
        optimizer.steps(10, by_time=True)
    with pytest.raises(TypeError, match="was given a int"):
        optimizer.steps(0, 10)
