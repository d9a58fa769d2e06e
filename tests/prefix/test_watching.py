"""What an unedited job shows of itself: its log, a slow machine, its curves, and its bytes."""

import csv
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from quantiphy import Quantity
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from benchmarks import network
from benchmarks.common.launchers import ROOT
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, lines_of, output_of
from tests.support.preload import FRESH
from tests.support.thoroughness import long

MODULE = "tests.prefix.watched_applications"
PYTHON = [sys.executable, "-m", MODULE]


def rows_of(path: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(path.read_text().splitlines()))


@pytest.mark.parametrize("method", ["auto", pytest.param("auto(link=30)", marks=long), "wrapped"])
def test_a_healthy_job_logs_its_start_its_choice_and_its_summary(method: str) -> None:
    prefix = [] if method == "wrapped" else [*RUN, f"--method={method}", "--total-steps=80", "--"]
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2
    output = output_of(*prefix, *launcher, "-m", "tests.prefix.healthy_script", method)
    # The advice on waiting depends on the clock: on busy cores, the ranks do wait for each other.
    lines = re.findall("consensus_opt: (?!Advice: The link holds the job up)(.+)", output)
    start, *choices, ending, time, link, model = lines
    start, *at_once = re.split(r" (?=At step)", start)
    choices = [*at_once, *choices]
    assert re.match(r"Training starts on 2 workers .* with auto\S*\.", start), output
    facts = r"has measured .+, which is link .+|is given link 30"
    pattern = rf"At step \d+, auto\(\) (?:{facts})\. It chooses --method '(.+)'\."
    assert all(re.fullmatch(pattern, each) for each in choices), output
    assert len(choices) == 1 or (choices and method == "auto"), output  # its times may change
    subject = "AdamW" if method == "wrapped" else "DistributedDataParallel"  # its hook sends
    assert ending.startswith(f"Training with {subject} ended at step 80.")
    assert re.match(r"Time: 80 steps took [\d.]+ s", time)
    assert model.startswith("Model: ")
    assert ("to measure the link" in link) == (method == "auto")
    (share,) = re.findall(r"([\d.]+)% of DDP's", link)
    assert float(share) < (130 if method == "auto" else 15), output


@pytest.mark.parametrize(
    ("flags", "method", "measured"),
    [
        pytest.param([], "quantized_gradients", "quantization_error", marks=long),
        (["--method=auto(link=15)"], "low_rank_gradients", "distance"),
    ],
    ids=["quantized", "auto"],
)
def test_a_slow_machine_is_named_once_and_the_frameworks_get_curves(
    flags: list[str], method: str, measured: str, tmp_path: Path
) -> None:
    output = output_of(*RUN, *flags, "--", *PYTHON, "frameworks", tmp_path)
    assert lines_of(output)["a slow machine"].count("Rank 1 is slow") == 1
    assert "Advice: Speed up or replace the slow machine" in output
    assert "Plain DDP would take about" in output
    names = [f"consensus/{name}" for name in (measured, "link_bytes", "wait_share")]

    (events,) = (EventAccumulator(str(each)).Reload() for each in tmp_path.rglob("events.out.*"))
    assert {f"train/{name}" for name in names} <= set(events.Tags()["scalars"])
    sent = {each.step: each.value for each in events.Scalars("train/consensus/link_bytes")}
    assert 0 < sent[4] < sent[8] < sent[12] < sent[16]
    assert events.Scalars(f"train/consensus/method/{method}")[-1].value == 1

    (rows,) = map(rows_of, tmp_path.rglob("metrics.csv"))
    assert [row["step"] for row in rows] == ["3", "7", "11", "15"]
    assert all(rows[-1][name] for name in names)
    assert float(rows[-1][f"consensus/method/{method}"]) == 1


@pytest.mark.deepspeed
def test_the_monitor_of_deepspeed_gets_curves_over_its_samples(tmp_path: Path) -> None:
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2, "-m", MODULE
    output_of(*RUN, *launcher, "deepspeed", tmp_path)
    (rates,) = map(rows_of, tmp_path.rglob("Train_Samples_lr.csv"))
    (sent,) = map(rows_of, tmp_path.rglob("consensus_link_bytes.csv"))
    assert [row["step"] for row in sent] == [row["step"] for row in rates]
    assert 0 < int(sent[0]["link_bytes"]) < int(sent[-1]["link_bytes"])


@pytest.mark.horovod
def test_the_calls_of_horovod_show_a_slow_machine_and_count_as_bytes(tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    output = output_of(*RUN, *launcher, *PYTHON, "horovod", tmp_path)
    assert output.count("Rank 1 is slow") == 1
    (counted,) = re.findall(r"Link: This worker sent (.+?B) in all", output)
    assert float(Quantity(counted)) == pytest.approx(8e6, rel=0.1)


@pytest.mark.parametrize(("method", "ranks"), [("auto", 1), pytest.param("dppf", 2, marks=long)])
def test_the_bytes_of_the_summary_are_those_of_the_interface(
    as_root: None,  # noqa: F811
    method: str,
    ranks: int,
) -> None:
    flags = f"--method={method}", "--total-steps=24", f"--replica-size={ranks}"
    with network.cluster(2, 100e6 / 8) as nodes, ExitStack() as stack:
        processes = [
            subprocess.Popen(
                ["ip", "netns", "exec", nodes[rank // ranks], *RUN, *flags, *PYTHON, "unseeded"],
                cwd=ROOT,
                env=network.environment(rank, 2 * ranks) | FRESH,
                stderr=subprocess.PIPE,
                text=True,
            )
            for rank in range(2 * ranks)
        ]
        for process in processes:
            stack.enter_context(process)
            stack.callback(process.kill)
        logs = [process.communicate(timeout=300)[1] for process in processes]
        assert not any(process.returncode for process in processes), logs
        on_link = network.bytes_sent(nodes[0])
    (counted,) = re.findall(r"Link: This worker sent (.+?B) in all", logs[0])
    assert float(Quantity(counted)) == pytest.approx(on_link, rel=0.1), logs[0]
