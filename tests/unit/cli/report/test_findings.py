"""What the report says of each method, and that it advises only what the figures call for."""

import math
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

import pytest

import consensus_opt as co
from tests.unit.cli.report.records import SAMPLES, by_formula, said, simulated, write

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "error::RuntimeWarning")
NOTHING, TWENTY = "Change: These figures suggest no change.", range(1, 21)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (
            co.local_sgd(4),
            ["measured no distance", "25% of the 9.18 MB"],
        ),  # 40 x 14 x 16k
        (
            co.gossip_sgd("ring"),
            ["measured no distance", "114% of"],
        ),  # 2 for 14 / 8
        (co.quantized_gradients(), ["quantization error was"]),
        (co.quantized_gradients(8), ["quantization error was", "26% of"]),  # 8.25 of 32 bits
        (co.streaming(), ["distance was", "25% of"]),
        (co.controlled_streaming(share=0.25), ["distance was"]),
        (co.controlled_streaming(target=3), ["of the target"]),
        (co.consensus_control("ring", 0.1), ["and its target 0.1."]),
        (co.consensus_control("ring", math.inf), ["distance was"]),
        (co.consensus_control("ring", during=(0.9, 1)), ["distance was"]),
        (co.dppf(2, lam=0.5), ["radius was", "and its target"]),
        (co.dppf(2, stream=True), ["radius was"]),
        (co.dppf(2, topology="ring"), ["radius was"]),
    ],
    ids=lambda each: getattr(each, "name", ""),
)
def test_a_healthy_run_gets_no_advice(
    method: co.Method, expected: list[str], tmp_path: Path
) -> None:
    text = said(write(tmp_path / "rounds.jsonl", simulated(method, total_steps=60)))
    assert text.startswith(f"Run: {method.name}, 8 simulated workers: ")
    assert [each for each in [*expected, NOTHING] if each not in text] == []


@pytest.mark.parametrize(
    ("method", "limit"),
    [
        (co.controlled_streaming(max_bytes=600, tolerance=0.25), "max_bytes=600"),
        (co.controlled_streaming(max_exchanges=0), "max_exchanges=0"),
        (co.controlled_streaming(max_exchanges=0, max_bytes=10**9), "max_exchanges=0"),
        (co.consensus_control("ring", 1e-4, max_exchanges=2), "max_exchanges=2"),
    ],
)
def test_the_limit_that_holds_control_back_is_named(
    method: co.Method, limit: str, tmp_path: Path
) -> None:
    text = said(write(tmp_path / "rounds.jsonl", simulated(method, total_steps=40)))
    assert f"worse than DDP's; raise the limit {limit}." in text


def two_ranks(folder: Path, waits: tuple[float, float], **fields: Any) -> Path:
    for rank, idle in enumerate(waits):
        write(folder / f"{rank}.jsonl", by_formula(TWENTY, rank, idle=idle, **fields))
    return folder


def test_ddp_is_not_charged_for_a_round_after_the_last_step(tmp_path: Path) -> None:
    records = [replace(each, step=each.round) for each in by_formula(range(1, 12), total_steps=10)]
    assert "of the 10 kB that DDP" in said(write(tmp_path / "rounds.jsonl", records))


@pytest.mark.parametrize("of_auto", [{}, {"decision": "It chooses."}])
def test_waiting_for_a_straggler_is_not_blamed_on_the_link(of_auto: Any, tmp_path: Path) -> None:
    two_ranks(tmp_path, (0.4, 0.0), seconds=0.8, slowest_step=0.2, slowest_rank=1, **of_auto)
    assert "took 0% of the time on rank 1, and up to 50% on rank 0." in said(tmp_path)
    for given in tmp_path, tmp_path / "0.jsonl", tmp_path / "1.jsonl":
        assert "Rank 1 is slow: it computes a step in 0.2 s" in said(given)
        assert said(given).count("Change:") == said(given).count("replace the slow machine") == 1


def test_a_straggler_and_a_slow_link_are_told_apart(tmp_path: Path) -> None:
    two_ranks(tmp_path, (0.6, 0.2), seconds=1.0, slowest_step=0.2, slowest_rank=1)
    for given in tmp_path, tmp_path / "0.jsonl":
        assert "Waiting for exchanges takes 20% of the time;" in said(given)
        assert "replace the slow machine" in said(given)


def test_a_straggler_for_which_nobody_waits_needs_no_change(tmp_path: Path) -> None:
    text = said(two_ranks(tmp_path, (0.01, 0.0), slowest_step=0.2, slowest_rank=1))  # as by time
    assert "Straggler: Rank 1" in text
    assert NOTHING in text


def test_a_slowest_rank_that_changes_is_no_straggler(tmp_path: Path) -> None:
    records = by_formula(TWENTY, idle=0.2, slowest_step=0.2)
    text = said(write(tmp_path / "0", [replace(r, slowest_rank=r.round % 2) for r in records]))
    assert "Straggler: These rounds show none." in text
    assert NOTHING in text


def test_under_gossip_a_straggler_further_away_takes_the_files_of_others(tmp_path: Path) -> None:
    ring = {"method": "gossip_sgd", "workers": 6, "idle": 0.4}
    near = write(tmp_path / "0", by_formula(TWENTY, 0, **ring))
    far = write(tmp_path / "2", by_formula(TWENTY, 2, slowest_step=0.2, slowest_rank=3, **ring))
    assert "none among the neighbours" in said(near)
    assert "Change: Record and give the files of all ranks." in said(near)
    assert "Rank 3 is slow" in said(near, far)
    assert "Waiting for exchanges" not in said(near) + said(near, far)


@pytest.mark.parametrize(
    ("idle", "fields", "advice"),
    [
        (0.04, {}, NOTHING),
        (0.25, {}, "auto() fits the method to the link"),
        (0.25, {"decision": "It chooses."}, "of the time; longer steps hide more"),
        (0.0, {"wait_seconds": 0.3}, NOTHING),  # the host waits, and the GPU computes
    ],
)
def test_the_advice_for_a_slow_link_fits_the_method_and_the_wait(
    idle: float, fields: dict[str, Any], advice: str, tmp_path: Path
) -> None:
    assert advice in said(two_ranks(tmp_path, (idle, idle), **fields))


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ("0.1.0/dppf_without_total_steps.jsonl", "and its target 0."),  # it has never pushed
        ("0.1.0/consensus_control.jsonl", "and its target 0.0001"),
        ("0.2.0/local_sgd", "sent 72 kB."),  # 12 x 3 / 2 x 4,000 bytes
        ("0.2.0/local_sgd", "no wall time"),
        ("0.2.0/streaming.jsonl", NOTHING),
    ],
)
def test_older_records_say_what_they_have_and_lack(sample: str, expected: str) -> None:
    assert expected in said(SAMPLES / sample)


@pytest.mark.parametrize(
    ("sample", "old", "new", "expected"),
    [
        ("0.2.0/local_sgd/rounds-0.jsonl", 'p": 0.0', 'p": 0.', "Straggler: Worker 1 is slow"),
        ("0.1.0/consensus_control.jsonl", "0.0001,", "1e-30,", "raise the limit max_exchanges=2"),
    ],
)
def test_older_records_name_a_straggler_and_a_limit(
    sample: str, old: str, new: str, expected: str, tmp_path: Path
) -> None:
    (path := tmp_path / "rounds.jsonl").write_text((SAMPLES / sample).read_text().replace(old, new))
    assert expected in said(path)


def test_the_distance_after_control_is_not_compared_with_an_earlier_target(tmp_path: Path) -> None:
    records = simulated(co.consensus_control("ring", 0.1), 20, total_steps=20)
    text = said(write(tmp_path / "rounds.jsonl", records))
    assert f"The consensus distance was {records[-1].distance:.3g}. With control" in text
    later = median(each.distance for each in records[10:])
    assert f"Without control, from step 11 to 20, its median was {later:.3g}." in text


def test_the_waiting_is_that_of_the_whole_run_and_of_its_last_launch(tmp_path: Path) -> None:
    first = by_formula(range(1, 11), idle=0.6)
    resumed = by_formula(range(11, 21), started=2e9, idle=0.1, method="diloco")
    text = said(write(tmp_path / "rounds.jsonl", first, resumed))
    assert "Waiting took 47% of the time on rank 0." in text  # 7 of 15 s
    assert "Since the last restart, it took 20% on rank 0." in text
    assert "holds the job up for 47% of the time" in text


def test_waiting_in_the_scripts_own_calls_is_not_blamed_on_the_link(tmp_path: Path) -> None:
    text = said(two_ranks(tmp_path, (0.4, 0.4), script_seconds=0.32))
    assert "The script's own collective calls waited for 40% of the time." in text
    assert "Change: The script's own collective calls hold the job up" in text
    assert "larger batches" not in text


@pytest.mark.parametrize(
    ("last_loss", "fields", "expected"),
    [
        (1.9, {}, "Change: DPPF pushes a model that seems to underfit"),
        (0.2, {}, "began at 2.3, and was 0.2 at its lowest, or 8.7% of that."),
        (1.9, {"total_steps": 800}, "only the records of a whole run show"),
        (-1.0, {}, "a loss below 0 does not show"),
        (None, {}, "call optimizer.report_loss(loss)"),
        (1.9, {"push": 0.0}, "measured no distance above 0. Bytes:"),
    ],
)
def test_a_push_gets_advice_only_if_the_loss_has_stayed_high(
    last_loss: float | None, fields: dict[str, Any], expected: str, tmp_path: Path
) -> None:
    first, *later = by_formula(TWENTY, **{"push": 0.5, "loss": last_loss} | fields)
    text = said(write(tmp_path / "0", [replace(first, loss=last_loss and 2.3), *later]))
    assert expected in text
    assert (NOTHING in text) == ("Change:" not in expected)
