"""Nodes die in chosen places, others join, and the store goes away."""

import os
import re
import runpy
import signal
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD

import consensus_opt as co
from benchmarks.common.launchers import ROOT
from benchmarks.elastic.nodes import Node, Site, kill_together
from consensus_opt import checkpoint
from consensus_opt.elastic import store
from tests.elastic.training import SILENCE, Training, break_links, checksum, until_told


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as site:
        yield site


def wait_for(site: Site, size: int, *nodes: int) -> None:
    """Wait until these nodes have evaluated among so many."""
    now = time.monotonic()
    site.wait(
        lambda: {*nodes} <= {e["node"] for e in site.events("state", now) if e["size"] == size}
    )


def let_die(site: Site, method: co.Method, place: str) -> None:
    victim = site.processes[site.start(until_told, method, place)]
    site.wait(lambda: victim.exitcode == -signal.SIGKILL)
    end_silence(site, victim.pid)


def end_silence(site: Site, pid: int) -> None:
    """Let the others take a dead node for dead now."""
    client = store.Client(site.address, SILENCE)
    ((name, record),) = (each for each in client.read_all()[2].items() if f"-{pid}-" in each[0])
    client.write(f"record/{name}", record._replace(has_left=True))


def check_states(site: Site) -> None:
    """All had the state of node 0, which has lost no step."""
    (site.folder / "stop").touch()
    site.finish()
    first = {e["state"]["clock"]: e["state"] for e in site.events("state") if e["node"] == 0}
    assert [*first] == [*range(8, max(first) + 1, 8)]
    for state in (event["state"] for event in site.events("state")):
        assert state == first[state["clock"]]
        assert {*state["adam"], state["epoch"]} == {state["clock"]}


def test_nodes_die_in_each_place_and_the_others_go_on(site: Site) -> None:
    method, saves = co.local_sgd(4), site.folder / "saves"
    saves.mkdir()
    site.start_store(2, SILENCE)
    wait_for(site, 2, site.start(until_told, method), site.start(until_told, method))
    for place in ("round", "eval", "save", "joining"):
        let_die(site, method, place)
    wait_for(site, 2, 0, 1)
    check_states(site)
    assert site.log(0).count(" left; nodes now: ") == 4
    assert all(len(checkpoint.members(state)) in (2, 3) for state in saves.iterdir())


METHODS = {
    "streaming": co.streaming(),
    "one bit": co.controlled_streaming(),
    "low rank": co.controlled_streaming(compress="low_rank", share=0.125, round_trip=3),
    "DPPF": co.dppf(4),
    "DiLoCo, delay": co.diloco(4, delay=2, compress="int8"),
    "gossip, overlap": co.gossip_sgd("ring", 2, overlap=True, compress="int8"),
}


@pytest.mark.parametrize("name", METHODS)
def test_a_method_goes_on_from_one_node_to_several_and_back(site: Site, name: str) -> None:
    site.start_store(1, SILENCE)
    wait_for(site, 1, site.start(until_told, METHODS[name]))
    let_die(site, METHODS[name], "round")
    wait_for(site, 3, *(site.start(until_told, METHODS[name]) for _ in range(2)))
    check_states(site)


def flaky_rank(node: Node, method: co.Method) -> None:
    break_links(node, apart=300)
    until_told(node, method, ranks=2)


def test_the_ranks_of_a_node_are_one_worker(site: Site) -> None:
    def start() -> list[int]:
        return [site.start(flaky_rank, co.local_sgd(4, delay=2, compress="int8")) for _ in range(2)]

    site.start_store(2, SILENCE)
    wait_for(site, 2, *start(), *start())
    kill_together(*site.processes[2:])
    end_silence(site, site.processes[2].pid)
    wait_for(site, 2, *start())
    check_states(site)


def wait_for_newcomer(training: Training) -> None:
    """Stand still until a node asks to join, so that the next vote admits it."""
    membership = training.optimizer._worker.collectives._job.membership
    while not (view := membership.view) or not view.asking("join"):
        time.sleep(0.02)


def watch_newcomer(node: Node) -> None:
    training, before = Training(co.dppf(4, pull=0.5, lam=0.1), node.number), None
    optimizer, weight = training.optimizer, training.model[0].weight
    for step in optimizer.steps(5, training.scheduler):
        if step == 4:
            moments = checksum(each["exp_avg"] for each in optimizer.state.values())
            found = {"before": before, "weights": weight.flatten().tolist(), "moments": moments}
            node.say("met", rank=optimizer.transport.rank, **found)
        elif step == 0:
            node.say("step")
            wait_for_newcomer(training)
        training.step()
        before = weight.flatten().tolist()


def test_a_newcomer_gets_the_mean_model_and_the_others_keep_their_own(site: Site) -> None:
    site.start_store(2, SILENCE)
    for _ in range(2):
        site.start(watch_newcomer)
    site.wait(lambda: site.events("step"))
    site.start(watch_newcomer)
    site.finish()
    one, two, new = sorted(site.events("met"), key=lambda event: event["rank"])
    assert (one["weights"], two["weights"]) == (one["before"], two["before"])
    assert one["weights"] != pytest.approx(two["weights"], abs=1e-4)
    mean = [(a + b) / 2 for a, b in zip(one["weights"], two["weights"], strict=True)]
    assert new["weights"] == pytest.approx(mean, abs=1e-7)
    assert new["moments"] == one["moments"] != two["moments"]


def admit_at_step_two(node: Node) -> None:
    training = Training(co.local_sgd(1, overlap=True), node.number)
    optimizer = training.optimizer
    for step in optimizer.steps(4, training.scheduler):
        optimizer.train()
        training.step()
        if step == 1:
            node.say("step")
            wait_for_newcomer(training)
            optimizer.eval()
    node.say("end", own=training.mean(), size=optimizer.transport.size)


def test_a_newcomer_is_admitted_after_a_step_that_ends_in_eval(site: Site) -> None:
    site.start_store(2, SILENCE)
    for _ in range(2):
        site.start(admit_at_step_two)
    site.wait(lambda: site.events("step"))
    site.start(admit_at_step_two)
    site.finish()
    ends = [(event["own"], event["size"]) for event in site.events("end")]
    assert ends == 3 * [(ends[0][0], 3)]


def try_to_train(node: Node, period: int, stop: int, options: dict[str, Any]) -> None:
    training = Training(co.local_sgd(period), **options)
    try:
        for _ in training.optimizer.steps(stop, training.scheduler):
            training.step()
    except (co.PeerError, co.RankMismatchError) as error:
        node.say("error", text=str(error))


def error_of(site: Site, *arguments: Any) -> str:
    now = time.monotonic()
    site.start(try_to_train, *arguments)
    return site.wait(lambda: site.events("error", now))[0]["text"]


def test_nodes_of_other_jobs_are_rejected_and_nobody_notices(site: Site) -> None:
    site.start_store(1, SILENCE)
    wait_for(site, 1, site.start(until_told, co.local_sgd(4)))
    assert "Every(period=8)' instead of" in error_of(site, 8, 10**6, {})
    assert "parameter #0.weight: shape (9, 4)" in error_of(site, 4, 10**6, {"width": 9})
    said = "'lr of parameter group 0: 0.03' instead of 'lr of parameter group 0: 0.01'"
    assert said in error_of(site, 4, 10**6, {"lr": 0.03})
    site.address = f"{site.address}/other"
    assert "'job: other' instead of" in error_of(site, 4, 10**6, {})
    check_states(site)
    assert site.log(0).count("nodes now") == 1


def test_who_comes_after_the_end_is_rejected(site: Site) -> None:
    site.start_store(1, SILENCE)
    site.start(try_to_train, 4, 4, {})
    site.finish()
    assert "has ended" in error_of(site, 4, 4, {})


def kill_store_and_save(node: Node, pid: int) -> None:
    training, saves = Training(co.local_sgd(4)), node.folder / "saves"
    optimizer, job = training.optimizer, training.optimizer._worker.collectives._job
    if checkpoint.latest(saves):
        training.scheduler.load_state_dict(checkpoint.load(saves, training.model, optimizer))
    try:
        for _ in optimizer.steps(10**6, training.scheduler):
            if node.number:
                node.say("resumed", state=training.state())
                return
            if optimizer.clock == 0:
                os.kill(pid, signal.SIGKILL)
                while job.membership.has_store or job.membership.is_confirmed():
                    time.sleep(0.02)
                job._timeout = 0.1  # only now: it also limits the wait at the start
            training.step()
    except co.PeerError as error:
        checkpoint.save(saves, training.model, optimizer, training.scheduler.state_dict())
        node.say("error", text=str(error), state=training.state())


def test_without_a_store_a_node_ends_and_saves_and_the_next_job_resumes(site: Site) -> None:
    for _ in range(2):
        site.start_store(1, 0.5)
        site.start(kill_store_and_save, site.store.pid)
        site.finish()
    (error,), (resumed,) = site.events("error"), site.events("resumed")
    assert "no answer from the store" in error["text"]
    assert resumed["state"] == error["state"]
    assert error["state"]["clock"] == error["state"]["epoch"] == 4


def unfreeze_and_save(node: Node, disk: str) -> None:
    model, saves = nn.Linear(2, 1), node.folder / disk
    model.bias.requires_grad_(False)
    optimizer = co.ConsensusOptimizer(SGD([model.weight]), co.local_sgd(2), model=model)
    if checkpoint.latest(saves):
        checkpoint.load(saves, model, optimizer)
    for step in optimizer.steps(10**6):
        if step == 2:
            checkpoint.save(saves, model, optimizer)
            optimizer.add_param_group({"params": model.bias.requires_grad_(), "lr": 0.01})
        optimizer.zero_grad()
        model(torch.randn(2)).sum().backward()
        optimizer.step()
        if step > 2 and step % 2:
            size = optimizer.transport.size
            node.say("state", size=size, step=step, own=checksum(model.parameters()))
            time.sleep(0.1)


def test_nodes_load_from_their_own_disks_and_get_groups_that_were_added(site: Site) -> None:
    site.start_store(2, SILENCE)
    for size in (2, 4):
        wait_for(site, size, *(site.start(unfreeze_and_save, disk) for disk in "ab"))
    states = {(event["step"], event["own"]) for event in site.events("state")}
    assert len(states) == len(dict(states))


def run_example(_: Node) -> None:
    os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    sys.argv[1:] = "--steps=100", "--pause=0"
    runpy.run_path(str(ROOT / "examples" / "elastic.py"))


def test_the_example_learns(site: Site) -> None:
    site.start_store(2, SILENCE)
    for _ in range(2):
        site.start(run_example)
    site.finish()
    assert float(re.findall(r"step 100: 2 workers, accuracy (.+)%", site.log(0))[0]) > 85
