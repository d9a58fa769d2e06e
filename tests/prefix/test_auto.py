"""Under ``consensus-opt run``, ``auto`` and the names of streaming keep the workers identical."""

import copy
import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

import consensus_opt as co
from consensus_opt.prefix import notices, patches
from consensus_opt.prefix.hidden_optimizer import STEPS
from consensus_opt.prefix.options import Options
from tests.prefix import RUN
from tests.prefix.auto_applications import loss_of, network, stepping
from tests.prefix.test_launchers import BIN, lines_of, output_of
from tests.prefix.test_local_steps import are_equal, options, read, saying
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, attempt
from tests.support.shared_jobs import selected

CHECKS = Checks()
MODULE = "tests.prefix.auto_applications"
PYTHON = [sys.executable, "-m", MODULE]
SLOW_LINK = "auto(link=15)"
AUTO = [*RUN, f"--method={SLOW_LINK}", "--"]


def restart(method: str) -> None:
    patches.switch_on(Options.parse(options(method, steps=None)))
    notices.say.cache_clear()


def trained(rank: int, steps: int = 12) -> tuple[DDP, Any]:
    ddp = DDP(network())
    optimizer = torch.optim.AdamW(ddp.parameters())
    for number in range(steps):
        stepping(optimizer)(loss_of(ddp, rank, number))
        assert are_equal(read(ddp)), number
    return ddp, optimizer


@CHECKS.add
def it_needs_no_hidden_optimizer_and_saves_plain_files(rank: int) -> None:
    with saying("It chooses --method 'low_rank_gradients"):
        ddp, optimizer = trained(rank)
    assert STEPS.hidden_of(optimizer) is None
    assert "consensus" not in str(optimizer.state_dict()["param_groups"])
    assert torch.equal(read(copy.deepcopy(ddp.module)), read(ddp))


@CHECKS.add
def a_rank_that_waits_for_gradients_says_so(rank: int) -> None:
    store = dist.distributed_c10d._get_default_store()

    def say(text: str) -> None:
        if text.startswith("Rank 0 has waited"):
            store.set("notice", text)

    with mock.patch.multiple(notices, NOTICE_SECONDS=0.2, say=say):
        ddp, optimizer = trained(rank, steps=3)
        if rank == 1:  # it goes on only when rank 0 has spoken
            assert b"may have been stopped" in store.get("notice")
        stepping(optimizer)(loss_of(ddp, rank, 3))


@CHECKS.add
def clipped_sgd_a_norm_limit_and_masks_from_gradients_decide_alike(rank: int) -> None:
    """The data are sorted, and rank 1 has a spike in step 5."""
    ddp = DDP(network())
    weight = ddp.module[0].weight
    optimizer = torch.optim.SGD(ddp.parameters(), 0.3, 0.9)
    before = loss_of(ddp.module.eval(), 0, 99).item()
    skipped = []
    for number in range(30):
        optimizer.zero_grad()
        factor = 1e3 if (rank, number) == (1, 5) else 1
        (factor * loss_of(ddp.train(), rank, number, classes_of=rank)).backward()
        norm = nn.utils.clip_grad_norm_(ddp.parameters(), 0.3)
        if norm > 100:
            skipped.append(number)
            continue
        optimizer.step()
        weight.data[weight.grad.abs() <= weight.grad.abs().quantile(0.01)] = 0
        assert are_equal(norm), number
        assert are_equal(read(ddp)), number
    assert skipped == [5]
    assert (weight == 0).any()
    assert loss_of(ddp.module.eval(), 0, 99) < 0.6 * before


@CHECKS.add
def ranks_may_join(rank: int) -> None:
    ddp, optimizer = trained(rank, steps=0)
    with ddp.join():
        for number in range(8 + 6 * rank):
            stepping(optimizer)(loss_of(ddp, rank, number))
    assert are_equal(read(ddp))


@CHECKS.add
def streaming_trains_as_low_rank_gradients_do_and_says_so(rank: int) -> None:
    restart("low_rank_gradients(share=0.125)")
    expected = read(trained(rank)[0])
    restart("controlled_streaming(share=0.125)")
    with saying("controlled_streaming(share=0.125) selects low_rank_gradients(share=0.125) here"):
        assert torch.equal(read(trained(rank)[0]), expected)


@CHECKS.add
def the_clock_of_local_steps_goes_on_and_leaves_the_checkpoint(rank: int) -> None:
    patches.switch_on(Options.parse(options("local_sgd(2)", steps=2000)))
    saved = trained(rank, steps=2)[1].state_dict()
    group = saved["param_groups"][0]
    group["consensus"] = json.dumps(json.loads(group["consensus"]) | {"clock": 1000})

    restart("low_rank_gradients(share=0.25)")
    ddp, optimizer = trained(rank, steps=0)
    optimizer.load_state_dict(saved)
    records: list[co.RoundRecord] = []
    with mock.patch.object(patches.job_of_process(), "sinks", return_value=[records.append]):
        stepping(optimizer)(loss_of(ddp, rank, 0))
    assert [each.step for each in records] == [1001]
    assert "consensus" not in optimizer.state_dict()["param_groups"][0]


def run_checks(rank: int, checks: dict[str, Callable[[int], None]]) -> Any:
    results = {}
    for name, check in checks.items():
        restart(SLOW_LINK)
        results[name] = attempt(lambda check=check: check(rank))
    return results


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    chosen = {name: CHECKS[name] for name in selected(request, CHECKS, "name")}
    return run_ranks(2, run_checks, chosen, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


@pytest.mark.parametrize(
    ("text", "method"),
    [
        ("streaming", co.low_rank_gradients()),
        ("controlled_streaming", co.low_rank_gradients()),
        ("controlled_streaming(tolerance=2)", co.low_rank_gradients(tolerance=2)),
        ("controlled_streaming(max_bytes=9000)", co.low_rank_gradients(max_bytes=9000)),
        ("controlled_streaming(topology=ring)", co.controlled_streaming(topology="ring")),
        ("dppf(stream=true)", co.dppf(stream=True)),
    ],
)
def test_only_plain_streaming_selects_low_rank_gradients(text: str, method: co.Method) -> None:
    assert Options.parse(options(text)).method == method


def assert_chooses_low_rank(output: str, *cases: str) -> None:
    said = lines_of(output)
    assert re.findall(r"chooses --method '(\w+)", said[cases[0]]) == ["low_rank_gradients"]
    assert list(said) == list(cases)
    assert not re.search("falls back|local steps|no effect", output), output


@pytest.mark.horovod
def test_horovod(tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    output = output_of(*AUTO, *launcher, *PYTHON, "horovod", tmp_path)
    assert_chooses_low_rank(output, "a whole job", "a resume", "join")


@pytest.mark.deepspeed
def test_deepspeed(tmp_path: Path) -> None:
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2, "-m", MODULE
    output = output_of(*AUTO, *launcher, "deepspeed", tmp_path)
    assert_chooses_low_rank(output, "a whole job", "a resume", "Accelerate's block")


def test_trainer_and_lightning(tmp_path: Path) -> None:
    output = output_of(*AUTO, *PYTHON, "frameworks", tmp_path)
    ours = "our Trainer", "ours resumes", "our strategy"
    assert_chooses_low_rank(output, "Trainer", "Trainer resumes", "Lightning", *ours)
