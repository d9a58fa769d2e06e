"""An elastic job cannot change to identical workers, so it stops where streaming would lose."""

import pytest
import torch

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt.rounds.monitoring import risks
from tests.elastic.test_come_and_go import wait_for
from tests.elastic.training import SILENCE, until_told
from tests.prefix.auto_applications import loss_of, network, stepping


def train_on_own_classes(node: Node) -> None:
    model = network()
    inner = torch.optim.AdamW(model.parameters())
    optimizer = co.ConsensusOptimizer(inner, co.controlled_streaming(), model=model)

    def train() -> None:
        for step in optimizer.steps(40):
            stepping(optimizer)(loss_of(model, node.number, step, classes_of=node.number))

    with pytest.raises(ValueError, match=r"data differ.*this job is elastic.*shuffle.*diloco"):
        train()
    node.say("end", step=optimizer.clock)


def test_all_nodes_raise_in_one_step() -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        for _ in range(2):
            site.start(train_on_own_classes)
        site.finish()
        first, second = site.events("end")
        assert first["step"] == second["step"]


def train_where_three_are_many(node: Node) -> None:
    risks.MANY_WORKERS = 3
    try:
        until_told(node, co.controlled_streaming())
    except ValueError as error:
        node.say("error", text=str(error))


def test_a_node_too_many_is_refused_and_the_job_goes_on() -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        wait_for(site, 2, *(site.start(train_where_three_are_many) for _ in range(2)))
        newcomer = site.processes[site.start(train_where_three_are_many)]
        site.wait(lambda: not newcomer.is_alive())
        wait_for(site, 2, 0, 1)
        (event,) = site.events("error")
        assert "The job goes on without it" in event["text"]
