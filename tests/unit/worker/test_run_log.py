"""A run says what it does: the start line, the summaries, and what it has failed to do."""

import gc
import logging
import re
from functools import partial
from typing import Any

import pytest
import torch

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    RoundRecord,
    consensus_control,
    controlled_streaming,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
    streaming,
)
from tests.support.noise import ADAM, SGD, Run
from tests.support.problems import random_rows, stacked


@pytest.fixture(autouse=True)
def only_this_tests_lines(caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()  # an optimizer of an earlier test prints its summary when it is freed


def trained(method: Method, steps: int, **options: object) -> ConsensusOptimizer:
    x, optimizer = stacked(random_rows(4, 1000), method, lr=0.1, **options)
    for step in range(steps):
        x.grad = random_rows(4, 1000, seed=step)
        optimizer.step()
    return optimizer


def test_the_start_line_names_method_workers_ranks_and_backend(
    caplog: pytest.LogCaptureFixture,
) -> None:
    optimizer = trained(local_sgd(4), 8)
    method = "local_sgd(period=4)"
    assert caplog.messages == [
        f"consensus_opt: Training starts on 4 workers of 1 rank (backend simulation) with {method}."
    ]
    assert repr(optimizer).startswith(f"ConsensusOptimizer({method}, workers=4) around SGD (")


def test_a_resumed_run_says_since_when_it_counts(caplog: pytest.LogCaptureFixture) -> None:
    saved, optimizer = trained(local_sgd(4), 8).state_dict(), trained(local_sgd(4), 0)
    optimizer.load_state_dict(saved)
    for _ in range(4):
        optimizer.step()
    optimizer.log_summary()
    assert "ended at step 12. " in caplog.text
    assert "Time: 4 steps took" in caplog.text
    assert "sent 24 kB in all, 25.0% of DDP's 96 kB." in caplog.text


def test_the_summary_of_a_healthy_run_is_four_lines(caplog: pytest.LogCaptureFixture) -> None:
    trained(local_sgd(4), 8).log_summary()
    method, time, link, model = caplog.messages[-1].splitlines()
    assert method.endswith("ended at step 8. Its method was local_sgd(period=4).")
    assert time.startswith("consensus_opt: Time: 8 steps took ")
    assert link == "consensus_opt: Link: This worker sent 48 kB in all, 25.0% of DDP's 192 kB."
    assert model.startswith("consensus_opt: Model: All workers ended with the same model")


@pytest.mark.parametrize(
    ("method", "share"),
    [(local_sgd(4), 1 / 4), (streaming(), 1 / 4), (streaming(4), 1 / 8)],
    ids=str,
)
def test_the_summary_compares_the_bytes_with_an_all_reduce(method: Method, share: float) -> None:
    found = trained(method, 8).summary()
    always = {"rounds", "bytes_sent", "link_bytes", "ddp_bytes", "wait_share"}
    assert found.keys() - {"distance"} == always
    assert ("distance" in found) == (method.parts is not None)
    assert found["ddp_bytes"] == 8 * 2 * (4 - 1) * 1000 * 4
    assert found["bytes_sent"] == share * found["ddp_bytes"]


def test_an_evaluation_during_a_streamed_round_is_not_counted_as_its_bytes() -> None:
    records: list[RoundRecord] = []
    optimizer = trained(streaming(), 2, telemetry=records.append)
    with optimizer.averaged():
        pass
    optimizer.step()
    assert [record.bytes_sent for record in records] == 3 * [2 * (4 - 1) * 500 * 2]


def test_the_summary_has_distance_target_and_push_of_the_records(
    caplog: pytest.LogCaptureFixture,
) -> None:
    records: list[RoundRecord] = []
    optimizer = trained(
        consensus_control("ring", 0.5), 20, total_steps=20, telemetry=records.append
    )
    optimizer.log_summary()
    assert (
        f"The consensus distance was {records[19].distance:.3g}. At step 10, the last under "
        f"control, the distance was {records[9].distance:.3g}, and its target 0.5."
    ) in caplog.text
    optimizer = trained(dppf(alpha=0.1, lam=0.5), 20, total_steps=20, telemetry=records.append)
    optimizer.log_summary()
    assert f"radius was {records[-1].radius:.3g}, and its target 5." in caplog.text
    found = optimizer.summary()
    assert (found["distance"], found["push"]) == (records[-1].distance, records[-1].push)
    assert found["push"] > 0


@pytest.mark.parametrize(("level", "summaries"), [("INFO", 1), ("DEBUG", 3)])
def test_evaluations_print_a_summary_only_for_debugging(
    caplog: pytest.LogCaptureFixture, level: str, summaries: int
) -> None:
    caplog.set_level(level, "consensus_opt")
    optimizer = trained(local_sgd(4), 6)
    for _ in range(2):
        optimizer.eval()
        optimizer.train()
    optimizer.log_summary()
    del optimizer
    gc.collect()
    assert caplog.text.count("sent 24 kB in all, 16.7% of DDP's 144 kB.") == summaries
    assert len(caplog.messages) == 1 + summaries


@pytest.mark.parametrize(
    ("method", "steps", "evaluates", "told"),
    [
        (streaming(), 8, True, []),
        (local_sgd(4), 8, False, []),  # the last step has averaged
        (local_sgd(4), 9, False, ["the mean model was never formed"]),
        (gossip_sgd("ring"), 8, False, ["the mean model was never formed"]),
        (local_sgd(4, overlap=True), 8, False, ["the mean model was never formed"]),
        (diloco(), 8, True, ["no round came in 8 steps"]),
    ],
    ids=str,
)
def test_the_end_has_a_summary_and_names_what_never_happened(
    caplog: pytest.LogCaptureFixture, method: Method, steps: int, evaluates: bool, told: list[str]
) -> None:
    optimizer = trained(method, steps)
    if evaluates:
        optimizer.synchronize()
    del optimizer
    gc.collect()
    warned = [each.message for each in caplog.records if each.levelno == logging.WARNING]
    assert caplog.text.count(f"ended at step {steps}. ") == 1
    assert len(warned) == len(told)
    assert all(text in message for text, message in zip(told, warned, strict=True))


def test_lines_are_visible_by_default_and_one_line_silences_them(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as script:
        script.setattr(logging.root, "handlers", [])  # those of pytest
        trained(local_sgd(4), 4).log_summary()
        assert len(capsys.readouterr().err.splitlines()) == 1 + 4
        logging.getLogger("consensus_opt").setLevel("WARNING")
        trained(local_sgd(4), 4).log_summary()
        assert capsys.readouterr().err == ""


def test_a_script_with_a_handler_of_its_own_gets_each_line_once(
    caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    optimizer = trained(local_sgd(4), 1)
    assert (optimizer.clock, len(caplog.records), capsys.readouterr().err) == (1, 1, "")


def test_a_record_says_pushed_only_with_a_push() -> None:
    records: list[RoundRecord] = []
    with pytest.warns(UserWarning, match="DPPF does not push"):
        trained(dppf(), 40, telemetry=records.append)
    assert {(record.push, record.pushed) for record in records} == {(0.0, False)}
    assert min(record.radius for record in records) > 0


def test_healthy_endings_get_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    resumed = trained(local_sgd(8), 0)
    resumed.load_state_dict((first := trained(local_sgd(8), 17)).state_dict())
    resumed.step()
    stopped_early = trained(dppf(4), 4, total_steps=1000)
    critic, generator = trained(streaming(), 4), trained(streaming(), 4)
    generator.eval()
    for optimizer in first, resumed, stopped_early, critic, generator:
        optimizer.log_summary()
    assert [each.message for each in caplog.records if each.levelno > logging.INFO] == []


@pytest.mark.parametrize(
    ("method", "verdict"),
    [
        (controlled_streaming(), None),
        (
            controlled_streaming(tolerance=0.02, max_exchanges=1),
            "The distance stayed.*limit max_exchanges=1",
        ),
        (streaming(), None),
    ],
    ids=["healthy", "limited", "no target"],
)
@pytest.mark.filterwarnings("ignore:the consensus distance")
def test_the_summary_judges_the_distance(
    method: Method, verdict: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    trained(method, 30).log_summary()
    assert re.search(f"Advice: {verdict}", caplog.text) if verdict else "Advice" not in caplog.text


@pytest.mark.parametrize(
    ("inner", "expected"),
    [
        (SGD, []),
        (ADAM, []),  # beta2 is above its cap, and the learning rate is at its peak
        (
            partial(torch.optim.AdamW, lr=0.01, betas=(0.9, 0.9**4)),
            ["betas from (0.9, 0.6561) to (0.9, 0.9)", "weight_decay from 0.01 to 0.005"],
        ),
    ],
    ids=["SGD", "Adam", "AdamW"],
)
def test_the_debug_log_names_only_what_was_rescaled(
    inner: Any, expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "consensus_opt")
    Run(streaming(), 4, inner).train(3).optimizer.log_summary()
    said = [line for line in caplog.messages if "escal" in line]
    assert len(said) == len(expected)
    assert all(part in line for part, line in zip(expected, said, strict=True))
    assert [line for line in said if "translate=False turns this off" in line] == said[:1]


def test_the_debug_log_names_the_step_in_which_the_rate_first_rises(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG", "consensus_opt")
    run = Run(streaming(), 4, ADAM).train(2)
    for lr in 0.008, 0.001:
        run.optimizer.param_groups[0]["lr"] = lr
        run.train(1)
    run.optimizer.log_summary()
    assert caplog.text.count("rescaling changed lr") == 1
    assert "In step 3, rescaling changed lr from 0.008 to 0.01." in caplog.text
