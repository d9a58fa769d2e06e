"""With ``CONSENSUS_OPT_STORE`` set, the prefix never lets a node train alone."""

import os

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt.prefix import patches
from tests.elastic.test_come_and_go import check_states, wait_for
from tests.elastic.training import SILENCE, join_group, until_told

QUANTIZED = "replica-size=auto"
LOCAL = f"{QUANTIZED},method={b'local_sgd(4)'.hex()}"


def unedited(node: Node, options: str, ranks: int) -> None:
    os.environ.update(RANK=str(node.number % ranks), WORLD_SIZE=str(ranks))
    patches.start(options)
    join_group(node, ranks)
    try:
        model = DistributedDataParallel(torch.nn.Linear(4, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model(torch.ones(4)).backward()
        optimizer.step()
    except ValueError as error:
        node.say("error", text=str(error))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("options", [QUANTIZED, LOCAL], ids=["quantized", "local"])
def test_an_unedited_script_is_refused(options: str, ranks: int) -> None:
    with Site() as site:
        site.start_store(1, SILENCE)
        for _ in range(ranks):
            site.start(unedited, options, ranks)
        site.finish()
        errors = [event["text"] for event in site.events("error")]
    assert len(errors) == ranks
    assert all("CONSENSUS_OPT_STORE is set" in text for text in errors), errors


def edited(node: Node) -> None:
    patches.start(QUANTIZED)
    until_told(node, co.local_sgd(4))


def test_a_script_for_an_elastic_job_trains_one_model() -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        wait_for(site, 2, site.start(edited), site.start(edited))
        check_states(site)
