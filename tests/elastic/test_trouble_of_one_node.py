"""NaN, a break, or a call that the others do not make ends one node, and no other."""

import itertools
import math
import os
import signal
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt import checkpoint
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic import node as node_rules
from consensus_opt.elastic import store
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.roster import Roster, View
from tests.elastic.test_broken_calls import new_store
from tests.elastic.test_come_and_go import wait_for_newcomer
from tests.elastic.training import SILENCE, Training, before_each_wait, checksum, join_group
from tests.support.shared_jobs import selected

METHODS = {
    "streaming": co.streaming(),
    "one bit": co.controlled_streaming(),
    "foreground": co.local_sgd(2),
    "delay": co.diloco(4, delay=2),
    "gossip": co.gossip_sgd("one_peer_exponential", 2),
}
STEPS, WHEN = 10, 5
CASES = {
    1: [(method, trouble) for method in METHODS for trouble in ("nan", "saves alone", "break")]
    + [("streaming", "nan in eval"), ("streaming", "all break"), ("delay", "all break")]
    + [("foreground", "saves at the end"), ("gossip", "raise"), ("foreground", "interrupt")]
    + [("foreground", "leaves late")],
    2: [("streaming", trouble) for trouble in ("nan", "saves alone", "break", "all break")]
    + [("one bit", "nan"), ("one bit", "break"), ("foreground", "nan"), ("delay", "raise")],
}
"""By the ranks of a node: three nodes of one, and two nodes of two."""


def interrupt_payload() -> None:
    """Press Ctrl-C once, in the message after the next header."""
    waits = itertools.count()

    def interrupt(_: object) -> None:
        if next(waits) == 1:
            raise KeyboardInterrupt

    before_each_wait(interrupt)


def leave_while_connecting() -> None:
    """Be listed in the next roster, and send the last heartbeat before adopting that roster."""
    has_passed, connect = View.has_passed, Job._connect

    def connect_late(job: Job, roster: Roster) -> None:
        job.membership._thread.join()
        View.has_passed, Job._connect = has_passed, connect
        connect(job, roster)

    View.has_passed = lambda view, at: view.roster.number > 0 and has_passed(view, at)
    Job._connect = connect_late


def train(training: Training, trouble: str, folder: Path, found: dict[str, Any]) -> None:
    model, optimizer = training.model, training.optimizer
    for step in optimizer.steps(STEPS, training.scheduler):
        if step == 0:  # worker 0 has the trouble, unless it would win a tie
            found["is_odd"] = optimizer.transport.rank == (optimizer.transport.size == 2)
        own = trouble if found["is_odd"] and step == WHEN else ""
        if own == "raise":
            raise KeyError
        if own == "leaves late":
            leave_while_connecting()
        if own in ("interrupt", "leaves late"):
            found["before"] = next(model.parameters()).flatten().tolist()
            interrupt_payload()
        if own == "nan":
            next(model.parameters()).data.fill_(math.nan)
        training.step()
        if own == "nan in eval":
            next(model.parameters()).data.fill_(math.nan)
        is_late = trouble == "saves at the end" and found["is_odd"] and step == STEPS - 1
        if own == "saves alone" or is_late:
            checkpoint.save_mean(folder / "alone.pt", model, optimizer)
        if own == "break" or (trouble == "all break" and step == WHEN):
            break
        if step == WHEN and trouble in ("nan in eval", "break"):
            checkpoint.save(folder, model, optimizer)


def run_case(seed: int, ranks: int, method: str, trouble: str, folder: Path) -> dict[str, Any]:
    training = Training(METHODS[method], seed, replica_size="node" if ranks > 1 else None)
    model, optimizer, found = training.model, training.optimizer, {"error": None}
    try:
        train(training, trouble, folder, found)
    except (KeyError, KeyboardInterrupt, co.NotFiniteError, co.RankMismatchError) as error:
        found["error"] = [type(error).__name__, str(error)[:100]]
    own = next(model.parameters()).flatten().tolist()
    saved = checkpoint.save(folder, model, optimizer)
    found |= {"saved": saved.name, "own": own, "clock": optimizer.clock}
    return found | {"size": optimizer.transport.size}


def read_state(state: Path) -> dict[str, Any]:
    mean = next(iter(checkpoint.read(state / "mean.pt").values()))
    return {"workers": len(checkpoint.members(state)), "mean": mean.flatten().tolist()}


def run_cases(node: Node, ranks: int, chosen: list[Any], addresses: list[str]) -> None:
    if ranks > 1:
        join_group(node, ranks)
    for address, (method, trouble) in zip(addresses, chosen, strict=True):
        os.environ[STORE], name = address, f"{method}, {trouble}"
        node.say(name, **run_case(node.number, ranks, method, trouble, node.folder / name))
    threading.Event().wait()  # an exit would be a further trouble for nodes that are behind


def hold_stores(node: Node, count: int, nodes: int) -> None:
    node.say("stores", addresses=[str(new_store(nodes)) for _ in range(count)])
    threading.Event().wait()


@pytest.fixture(scope="module")
def found(request: pytest.FixtureRequest) -> dict[tuple[int, str, str], Any]:
    results = {}
    for ranks, nodes in (1, 3), (2, 2):
        keys = selected(request, [(ranks, *case) for case in CASES[ranks]], "case")
        chosen = [(method, trouble) for _, method, trouble in keys]
        if not chosen:
            continue
        with Site() as stores, Site() as site:
            stores.start(hold_stores, len(chosen), nodes)
            (event,) = stores.wait(lambda stores=stores: stores.events("stores"))
            for _ in range(nodes * ranks):
                site.start(run_cases, ranks, chosen, event["addresses"])
            for method, trouble in chosen:
                name, count = f"{method}, {trouble}", nodes * ranks
                site.wait(lambda s=site, name=name, count=count: len(s.events(name)) == count)
                states = {path.name: read_state(path) for path in site.folder.glob(f"{name}/step*")}
                events = [event | states[event["saved"]] for event in site.events(name)]
                results[ranks, method, trouble] = events, states
    return results


def cases(*troubles: str) -> Any:
    chosen = [(r, *case) for r, each in CASES.items() for case in each if case[1] in troubles]
    return pytest.mark.parametrize("case", chosen, ids=str)


@cases(*{trouble for _, trouble in CASES[1]} - {"all break"})
def test_the_other_nodes_train_to_the_end_together(found: Any, case: Any) -> None:
    others = [event for event in found[case][0] if not event["is_odd"]]
    assert len(others) == 2
    for event in others:
        assert (event["error"], event["clock"], event["size"]) == (None, STEPS, 2 // case[0])
        assert (event["saved"], event["workers"]) == (f"step-{STEPS:08d}", event["size"])
        assert all(map(math.isfinite, event["own"]))


@cases("nan", "nan in eval")
def test_a_node_with_nan_raises_and_nobody_resumes_from_its_state(found: Any, case: Any) -> None:
    for event in (event for event in found[case][0] if event["is_odd"]):
        assert event["error"][0] == "NotFiniteError"
        assert not event["saved"].removeprefix("step-").isdecimal()


@cases("saves alone", "saves at the end")
def test_a_node_in_another_call_raises_an_error_that_names_it(found: Any, case: Any) -> None:
    for event in (event for event in found[case][0] if event["is_odd"]):
        assert event["error"][0] == "RankMismatchError"
        assert "save_mean()" in event["error"][1]


@cases("break", "raise")
def test_a_node_that_has_left_saves_its_own_model_beside_the_members(found: Any, case: Any) -> None:
    events, states = found[case]
    for event in (event for event in events if event["is_odd"]):
        assert (event["size"], event["clock"]) == (1, WHEN + (case[2] == "break"))
        if case[2] == "raise" and case[1] != "delay":  # which applies its last round to save
            assert event["mean"] == event["own"]
    if case[2] == "break":
        assert states[f"step-{WHEN + 1:08d}"]["workers"] == 2 // case[0]


@cases("interrupt", "leaves late")
def test_a_node_interrupted_in_a_round_saves_no_half_averaged_model(found: Any, case: Any) -> None:
    (event,) = (event for event in found[case][0] if event["is_odd"])
    assert (event["error"][0], event["size"]) == ("KeyboardInterrupt", 1)
    assert event["mean"] == pytest.approx(event["before"], abs=0.02)  # one step of Adam


@cases("all break")
def test_nodes_that_all_break_at_one_step_get_the_mean_of_all(found: Any, case: Any) -> None:
    events, _ = found[case]
    mean = torch.tensor([event["own"] for event in events]).mean(0).tolist()
    for event in events:
        assert event["size"] == event["workers"] == len(events) // case[0]
        assert event["mean"] == pytest.approx(mean, abs=1e-6)


def keep_the_best(node: Node) -> None:
    """The lines of docs/elastic.md; a newcomer that began at 0 would save alone."""
    training, best, voters = Training(co.streaming(), node.number), torch.nn.Module(), set()
    best.register_buffer("accuracy", torch.zeros((), dtype=torch.float64))
    optimizer, vote = training.optimizer, Job._vote

    def note_voter(job: Job) -> bool | None:
        voters.add((optimizer.clock, threading.current_thread() is threading.main_thread()))
        return vote(job)

    Job._vote = note_voter
    for step in optimizer.steps(16, training.scheduler, best):
        training.step()
        if step in (1, 8):
            with optimizer.averaged():
                accuracy = optimizer.mean_of(1 / (1 + step))
                if accuracy > best.accuracy:
                    best.accuracy.fill_(accuracy)
                    checkpoint.save_mean(node.folder / "best.pt", training.model, optimizer)
        if step == 1:
            node.say("step")
            wait_for_newcomer(training)
    late = {is_main for clock, is_main in voters if 11 < clock < 15}
    node.say("end", size=optimizer.transport.size, best=best.accuracy.item(), in_step=any(late))


def test_the_best_model_works_with_a_newcomer_and_no_streamed_step_votes() -> None:
    with Site() as site:
        site.start_store(1, SILENCE)
        site.start(keep_the_best)
        site.wait(lambda: site.events("step"))
        site.start(keep_the_best)
        site.finish()
        ends = [(event["size"], event["best"], event["in_step"]) for event in site.events("end")]
        assert ends == 2 * [(2, 0.5, False)]


def resume(node: Node, disk: str, dies_at: int = -1) -> None:
    training, saves = Training(co.local_sgd(2), node.number), node.folder / disk
    model, optimizer = training.model, training.optimizer
    if checkpoint.latest(saves):
        checkpoint.load(saves, model, optimizer)
    for step in optimizer.steps(10**6):
        node.say("step", step=step, own=checksum(model.parameters()), size=optimizer.transport.size)
        if step == dies_at:
            checkpoint.save(saves, model, optimizer)
            os.kill(os.getpid(), signal.SIGKILL)
        if disk == "empty" and optimizer.transport.size == 1:
            wait_for_newcomer(training)
        training.step()
        time.sleep(0.1 * (dies_at < 0))


def test_a_dead_job_resumes_from_a_checkpoint_and_from_a_later_one_that_comes_late() -> None:
    def steps_of(number: int) -> list[Any]:
        return site.wait(lambda: [e for e in site.events("step") if e["node"] == number])

    with Site() as site:
        site.start_store(1, SILENCE)
        site.start(resume, "disk", 40)
        site.finish()
        client = store.Client(site.address, SILENCE)
        client.write("settings", store.Settings(1, 2.0, True))
        empty = site.start(resume, "empty")
        site.wait(lambda: "all nodes of the job" in site.log(empty))
        later = site.start(resume, "disk")
        site.wait(lambda: "joins as" in site.log(later))
        client.write("settings", store.Settings(1, SILENCE, True))
        for number in later, empty:
            assert (steps_of(number)[0]["step"], steps_of(number)[0]["own"]) == (
                40,
                steps_of(0)[-1]["own"],
            )
        for process in *site.processes, site.store:
            process.kill()
            process.join()
        with pytest.raises(ConnectionError):  # and not torch's error, with a C++ stack trace
            client.read_all()
        site.store = None
        site.start_store(1, SILENCE)
        fresh = site.start(resume, "empty")
        steps_of(fresh)
        later = site.start(resume, "disk")
        first = steps_of(later)[0]
        assert (first["step"], first["own"]) == (40, steps_of(0)[-1]["own"])
        site.wait(lambda: steps_of(fresh)[-1]["size"] == 2)
        assert all(each["step"] < 2 or each["step"] >= 40 for each in steps_of(fresh))
        assert "a node has loaded step 40, and the job goes on from there" in site.log(fresh)
        assert "rounds, sent" not in site.log(later)  # an admission is no evaluation
        assert "Warning" not in site.log(later) + site.log(fresh)


@pytest.mark.parametrize(("given", "expected"), [(None, 600), (timedelta(hours=3), 10800)])
def test_the_timeout_of_the_default_group_holds(given: timedelta | None, expected: int) -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=given)
    try:
        assert node_rules.default_timeout() == expected
    finally:
        dist.destroy_process_group()
