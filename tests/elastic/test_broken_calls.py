"""A call in which connections break counts on all members or on none."""

import os
import threading
import time
from queue import SimpleQueue
from typing import Any

import pytest
import torch

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt import checkpoint
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic import store
from consensus_opt.elastic.job import Job
from tests.elastic.training import SILENCE, Training, break_links, checksum, join_group, lose_votes
from tests.support.shared_jobs import selected

REPEATED = {
    "local SGD": co.local_sgd(2, state="average"),
    "DiLoCo": co.diloco(2),
    "gossip": co.gossip_sgd("one_peer_exponential", 2),
    "EASGD": co.easgd(period=2),
}
"""Rounds in the foreground, with no state about the other workers."""
OTHERS = {
    "streaming": co.streaming(compress="int8"),
    "one bit": co.controlled_streaming(share=0.25, delay=3),
    "one bit, waiting": co.controlled_streaming(share=2),
    "DPPF": co.dppf(2),
    "overlap": co.gossip_sgd("ring", overlap=True),
    "delay": co.diloco(2, delay=2, compress="int8"),
    "control variates": co.local_sgd(2, state="control_variates", compress="bf16"),
}
METHODS = REPEATED | OTHERS


def train(node: Node, method: co.Method) -> dict[str, Any]:
    training, seen = Training(method, total_steps=24), []
    optimizer = training.optimizer
    for step in optimizer.steps(24, training.scheduler):
        torch.manual_seed(3 * step + optimizer.transport.rank)
        loss = training.step()
        if step % 9 == 4:
            seen += [training.state(), optimizer.mean_of(loss), optimizer.consensus_distance()]
            seen.append(checksum([optimizer.ensemble(torch.randn(3))]))
        if step == 16:
            optimizer.synchronize()
            checkpoint.save(node.folder, training.model, optimizer)
    return {"rank": optimizer.transport.rank, "own": training.own(), "seen": seen}


def both_ways(node: Node, names: list[str]) -> None:
    join_group(node, 3)
    for name, method in REPEATED.items():
        if name in names:
            node.say(f"ordinary {name}", **train(node, method))
    addresses = [new_store() if node.number == 0 else None for _ in names]
    torch.distributed.broadcast_object_list(addresses)
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    break_links(node, apart=45)
    for address, name in zip(addresses, names, strict=True):
        os.environ[STORE] = str(address)
        node.say(name, **train(node, METHODS[name]))
    threading.Event().wait()  # the stores are in this process


def new_store(nodes: int = 3) -> store.Address:
    bound: SimpleQueue[store.Address] = SimpleQueue()
    arguments = store.Address.parse(":0"), store.Settings(nodes, SILENCE, True), bound.put
    threading.Thread(target=store.serve, args=arguments, daemon=True).start()
    return bound.get()


@pytest.fixture(scope="module")
def found(request: pytest.FixtureRequest) -> dict[str, list[Any]]:
    names = selected(request, METHODS, "name")
    with Site() as site:
        for _ in range(3):
            site.start(both_ways, names)
        for name in names:
            site.wait(lambda name=name: len(site.events(name)) == 3, 300)
        assert len(site.events("break")) > 30 * len(names) // len(METHODS)
        kinds = [*names, *(f"ordinary {name}" for name in REPEATED)]
        return {k: sorted((e["rank"], e["own"], e["seen"]) for e in site.events(k)) for k in kinds}


@pytest.mark.parametrize("name", REPEATED)
def test_repeated_calls_are_bitwise_identical_to_an_ordinary_job(found: Any, name: str) -> None:
    assert found[name] == found[f"ordinary {name}"]


@pytest.mark.parametrize("name", OTHERS)
def test_all_members_apply_the_same_rounds(found: Any, name: str) -> None:
    ranks, _, seen = zip(*found[name], strict=True)
    assert ranks == (0, 1, 2)
    assert seen[0] == seen[1] == seen[2]
    assert seen[0][-4]["rounds"] > 3


def with_lost_votes(node: Node, address: str, apart: int) -> None:
    os.environ[STORE] = address
    if node.number == 1:
        lose_votes(node, apart)
    node.say("result", **train(node, OTHERS["one bit, waiting"]))


@pytest.mark.parametrize("apart", [6, 7])
def test_a_round_that_breaks_between_its_exchanges_counts_once_on_all_members(apart: int) -> None:
    address = str(new_store(nodes=2))
    with Site() as site:
        for _ in range(2):
            site.start(with_lost_votes, address, apart)
        site.wait(lambda: len(site.events("result")) == 2, 120)
        assert len(site.events("break")) > 3
        first, second = (event["seen"] for event in site.events("result"))
    assert first == second


def with_the_last_vote_lost(node: Node, last_call: str) -> None:
    """The nodes then wait for each other outside of the job, as they do in a second training."""
    training, vote = Training(co.local_sgd(2)), Job._vote
    optimizer = training.optimizer

    def lost(job: Job) -> None:
        Job._vote = vote
        vote(job)
        node.say("break")
        while not (node.folder / "0").exists():
            time.sleep(0.01)

    def reach(call: str) -> None:
        if node.number == 1 and call == last_call:
            Job._vote = lost

    for step in optimizer.steps(4):
        training.step()
        if step == 2 and last_call == "after a break":
            break
        if step == 3:
            reach("the loop's barrier")
    if last_call.startswith("after"):
        reach(last_call)
        assert optimizer.mean_of(node.number) == 0.5
    (node.folder / str(node.number)).touch()
    while not (node.folder / str(1 - node.number)).exists():
        time.sleep(0.01)
    node.say("result", mean=optimizer.mean_of(node.number), state=training.state())


@pytest.mark.parametrize("last_call", ["the loop's barrier", "after the loop", "after a break"])
def test_no_member_waits_for_a_repair_after_the_last_call_of_the_others(last_call: str) -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        for _ in range(2):
            site.start(with_the_last_vote_lost, last_call)
        site.finish()
        assert len(site.events("break")) == 1
        first, second = site.events("result")
    assert first["mean"] == second["mean"] == 0.5
    assert first["state"] == second["state"]


def with_an_unnoticed_failure(node: Node) -> None:
    """The second rank gives up, and its connections stay open, as if gloo had missed their end."""
    join_group(node, 2)
    training = Training(co.local_sgd(2), replica_size=2)
    optimizer = training.optimizer
    for step in optimizer.steps(4):
        if step == 1 and node.number == 1:
            inside, _ = optimizer.transport.levels()
            inside._closer = threading.Thread(target=inside._is_disconnected.set)
            inside.abandon()
        training.step()
    node.say("result", state=training.state())


def test_a_rank_that_gives_up_interrupts_its_node_without_the_help_of_gloo() -> None:
    with Site() as site:
        site.start_store(1, SILENCE)
        for _ in range(2):
            site.start(with_an_unnoticed_failure)
        site.finish()
        first, second = (event["state"] for event in site.events("result"))
    assert first == second
    assert first["clock"] == 4
