"""The command ``report``: its options, its picture, and its output on the page."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.axes import Axes

import consensus_opt as co
from consensus_opt.cli import main
from consensus_opt.cli.report import files, picture, run
from tests.support.disks import full_disk
from tests.support.preload import FORKED
from tests.unit.cli.report.records import SAMPLES, by_formula, lines, simulated, write

OLD = str(SAMPLES / "0.2.0" / "local_sgd")
pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def panels(path: Path) -> dict[str, Axes]:
    figure = picture.draw(run.join(files.read_all([str(path)])[0]))
    return {axes.get_title("left").split()[0]: axes for axes in figure.axes}


def curves(axes: Axes) -> dict[str, list[float]]:
    return {line.get_label(): [*line.get_ydata()] for line in axes.lines}


def test_the_report_of_a_run_with_a_straggler(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(SAMPLES / "slow_rank")]) == 0
    assert capsys.readouterr().out == (SAMPLES / "slow_rank.txt").read_text()
    assert Path("report.png").read_bytes().startswith(b"\x89PNG")


def test_older_records_get_a_report_and_a_picture(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", OLD, "-o", "new/old.svg"]) == 0
    assert "sent 72 kB." in capsys.readouterr().out
    assert "<svg" in Path("new/old.svg").read_text()


def test_the_sentences_come_before_an_unwritable_picture(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("file").touch()
    assert main(["report", OLD, "--out", "file/report.png"]) == 2
    printed = capsys.readouterr()
    assert "Straggler:" in printed.out
    assert "cannot write the picture to file/report.png" in printed.err


def test_without_matplotlib_the_sentences_remain() -> None:
    Path("script.py").write_text(
        "import runpy, sys; sys.modules['matplotlib'] = None\n"
        "runpy.run_module('consensus_opt', run_name='__main__')"
    )
    command = [sys.executable, "script.py", "report", OLD]
    printed = subprocess.check_output(command, env=os.environ | FORKED, text=True, timeout=200)
    assert "Straggler:" in printed
    assert printed.endswith("pip install matplotlib\n")
    assert os.listdir() == ["script.py"]


def test_the_curves_are_the_records() -> None:
    records = simulated(co.consensus_control("ring", 0.1, (0, 1)), 20)
    found = panels(write(Path("rounds.jsonl"), records))
    assert [*found] == ["Consensus", "Bytes"]
    assert curves(found["Consensus"]) == {
        "distance": [record.distance for record in records],
        "target": [0.1] * 20,
    }
    assert curves(found["Bytes"]) == {
        "DDP": [2 * 7 * 4096 * 4] * 20,
        "this run": [record.bytes_sent for record in records],
    }


def test_many_ranks_share_a_legend_entry_and_the_straggler_has_its_own() -> None:
    slow = {"workers": 8, "ranks_per_worker": 2, "slowest_step": 0.2, "slowest_rank": 3}
    ranks = [by_formula(range(1, 13), m, idle=0.4 * (m // 2 != 3), **slow) for m in range(16)]
    axes = panels(write(Path("rounds.jsonl"), *ranks))["Share"]
    entries = [entry.get_text() for entry in axes.get_legend().get_texts()]
    assert entries == ["one rank each", "rank 6, straggler", "rank 7, straggler"]
    assert sorted(line.get_ydata()[0] for line in axes.lines) == [0] * 2 + [0.5] * 14


def test_a_long_run_has_few_points_and_keeps_a_spike() -> None:
    records = by_formula(range(1, 12_501), distance=1.0)
    records[12_345] = replace(records[12_345], distance=7.0)
    found = panels(write(Path("rounds.jsonl"), records))
    assert max(len(curve) for axes in found.values() for curve in curves(axes).values()) == 300
    assert 7 < found["Consensus"].get_ylim()[1] < 8


def test_a_single_round_in_which_nothing_was_sent_has_a_picture() -> None:
    only = by_formula([1], workers=1, bytes_sent=0, ddp_step_bytes=0, fastest_step=None)
    Path("rounds.jsonl").write_text(lines(only))
    assert main(["report", "rounds.jsonl"]) == 0
    assert Path("report.png").exists()


def test_a_full_disk_keeps_the_earlier_picture(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (earlier := tmp_path / "report.png").write_text("earlier")
    with full_disk(10_000):
        assert main(["report", str(SAMPLES / "slow_rank")]) != 0
    assert "File too large" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == [earlier]
    assert earlier.read_text() == "earlier"


def test_the_distance_is_drawn_through_all_phases_with_its_target() -> None:
    records = simulated(co.consensus_control("ring", 0.1, (0.25, 0.5)), 20, total_steps=20)
    axes = panels(write(Path("rounds.jsonl"), records))["Consensus"]
    assert curves(axes)["distance"] == [record.distance for record in records]
    assert [each == 0.1 for each in curves(axes)["target"]] == [5 < s <= 10 for s in range(1, 21)]
    shaded = [(each.get_x(), each.get_x() + each.get_width()) for each in axes.patches]
    assert shaded == [(1, 6), (6, 11), (11, 20)]
    entries = [entry.get_text() for entry in axes.get_legend().get_texts()]
    assert entries == ["distance", "target", "without control", "with control"]


def test_no_text_of_a_record_or_a_file_steers_the_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = "a\x1b]0;title\x07\x9b2J\r\u202e\ud800"
    first, *later = by_formula(range(1, 9), distance=9.0, target=1.0)
    texts = dict.fromkeys(["method", "limit", "new_method", "decision"], text)
    records = [first, *(replace(each, **texts) for each in later)]
    write(Path("runs", "\x1b[2J.jsonl"), records)
    Path("runs", "\x1b[1m.jsonl").touch()
    assert main(["report", "runs"]) == 0
    printed = capsys.readouterr().out
    assert printed.replace("\n", "").isprintable()
    assert printed.count(r"a\x1b]0;title\x07") >= 3
