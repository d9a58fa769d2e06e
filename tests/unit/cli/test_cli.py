"""The command: its numbers, and what it says about mistakes and installations."""

import sys
import time
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import click
import pytest

from consensus_opt.cli import doctor, main, units
from consensus_opt.cli.main import command
from tests.support.preload import FORKED

PLAN = "plan --params 25.6M --nodes 64 --bandwidth 10Gbit --latency 50us --step-time 0.25"


# Units


COUNTS = {
    "25.6M": 25_600_000,
    "7B": 7_000_000_000,
    "1.3T": 1_300_000_000_000,
    "350k": 350_000,
    "350 K": 350_000,
    "25557032": 25_557_032,
    "25_557_032": 25_557_032,
    "1e6": 1_000_000,
}
BANDWIDTHS = {
    **dict.fromkeys(["10Gbit", "10Gb/s", "10 Gbps", "10Gbit/s", "1.25GB/s", "1.25GB"], 1.25e9),
    "200Mbit": 25e6,
    "1GiB/s": 2.0**30,
    "1Kibit": 128.0,
    "8bit": 1.0,
}
DURATIONS = {"50us": 50e-6, "50µs": 50e-6, "250ms": 0.25, "0.25": 0.25, ".25s": 0.25, "3ns": 3e-9}


@pytest.mark.parametrize(
    ("convert", "values"),
    [(units.count, COUNTS), (units.bandwidth, BANDWIDTHS), (units.duration, DURATIONS)],
)
def test_quantities_are_read_as_people_write_them(convert: Any, values: dict[str, float]) -> None:
    assert {text: convert(text) for text in values} == pytest.approx(values, rel=1e-13, abs=0)


@pytest.mark.parametrize(
    ("convert", "texts", "example"),
    [
        (units.count, ["", "x", "0", "-1", "3 apples", "nan", "inf", "1e300"], "25.6M"),
        (units.bandwidth, ["", "10", "10G", "0Gbit", "Gbit", "10Gbitt", "10ms", "-1bit"], "10Gbit"),
        (units.duration, ["", "fast", "10us us", "-1s", "10Mbit", "nan"], "50us"),
        (units.count, ["1,300M", "25,6M", "25.6", "350m", "100MB"], "25.6M"),
        (units.bandwidth, ["10gb/s", "10GBPS", "100mbps", "2,5Gbit"], "10Gbit"),
        (units.duration, ["2m", "2min", "1,250s", "0,25"], "50us"),
    ],
)
def test_other_texts_are_refused_with_an_example(
    convert: Any, texts: list[str], example: str
) -> None:
    for text in texts:
        with pytest.raises(ValueError, match=f"must be .*write {example}") as caught:
            convert(text)
        assert repr(text) in str(caught.value)


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [
        (102_400_000, "B", "102 MB"),
        (999.9, "B", "1 kB"),
        (1.25e9, "B/s", "1.25 GB/s"),
        (0.25, "s", "250 ms"),
        (50e-6, "s", "50 us"),
        (0, "s", "0 s"),
        (999, "s", "999 s"),
        (999.9, "s", "16.7 min"),
        (5400, "s", "1.5 h"),
        (2.24e6, "s", "622.2 h"),
    ],
)
def test_numbers_are_written_with_a_prefix(value: float, unit: str, text: str) -> None:
    assert units.scaled(value, unit) == text


# Mistakes


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        ("plan --nodes 4 --params 1M", ["Missing option", "--bandwidth", "plan --help"]),
        (f"{PLAN} --nodes four", ["--nodes", "'four'", "integer", "Write"]),
        (f"{PLAN} --bandwidth 10", ["'10'", "must be", "write 10Gbit"]),
        (f"{PLAN} --latency 50uz", ["'50uz'", "must be", "write 50us"]),
        (f"{PLAN} --params many", ["'many'", "must be", "write 25.6M"]),
        (f"{PLAN} --step-time 0", ["'0'", "must be", "or 0.25"]),
        (f"{PLAN} --nodes 0", ["--nodes", "1<=x", "Write"]),
        (f"{PLAN} --nodes 16385", ["not in the range 1<=x<=16384"]),
        (f"{PLAN} --gpus 1025", ["not in the range 1<=x<=1024"]),
        ("plan --nodes 2 --bandwidth 1Gbit --step-time 1s", ["Missing option '--params'"]),
        ("check", ["torchrun ... -m consensus_opt check"]),
        ("verify --only=zero4", ["--only is 'zero4'", "ZeRO-3"]),
        ("report . --out rounds.jsonl", ["it must end in .png, .svg or .pdf"]),
        ("fly", ["'fly'", "Write consensus-opt --help"]),
        ("", ["Missing command", "Write consensus-opt --help"]),
    ],
)
def test_mistakes_are_one_line_on_stderr_and_status_2(
    arguments: str, parts: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments.split()) == 2
    shown = capsys.readouterr()
    assert shown.err.count("\n") == 1
    for part in parts:
        assert part in shown.err


def test_a_plain_installation_has_the_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (script,) = entry_points(group="console_scripts", name="consensus-opt")
    for package in ("matplotlib", "rich", "scipy"):
        monkeypatch.setitem(sys.modules, package, None)
    assert script.load()(["--help"]) == 0
    assert "doctor" in capsys.readouterr().out


def test_help_cuts_no_description_short_and_explains_each_option(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["--help"]) == 0
    assert "..." not in capsys.readouterr().out.partition("Commands:")[2]
    parameters = [each for sub in command.commands.values() for each in sub.params]
    shown = [each for each in parameters if isinstance(each, click.Option) and not each.hidden]
    assert [each for each in shown if not each.help] == []


# doctor


@pytest.mark.slow
def test_doctor_names_what_does_not_load_and_what_is_optional(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(*FORKED, "")
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    engines = {
        "torch": ("import torch", "torch.float32.itemsize", "pip install torch"),
        "numpy": ("import no_such_engine", "1", "pip install numpy"),
        "no-such-package": ("", "1", "pip install none"),
    }
    monkeypatch.setattr(doctor, "BACKENDS", engines)
    assert main(["doctor"]) == 1
    *lines, kernels = capsys.readouterr().out.splitlines()
    good, bad, none = (line.split(maxsplit=2) for line in lines)
    assert kernels.startswith("cpu-kernels ")
    assert good[:2] == ["torch", "works"]
    assert good[2].endswith(", 4")
    assert bad[:2] == ["numpy", "broken"]
    assert "No module named 'no_such_engine'; reinstall it: pip install numpy" in bad[2]
    assert none[1:] == ["optional", "not installed; only if your job uses it: pip install none"]


def test_doctor_ends_an_import_that_hangs_with_all_that_it_started(tmp_path: Path) -> None:
    pid = tmp_path / "pid"
    code = f"""
import subprocess, time
child = subprocess.Popen(["sleep", "600"])
open({str(pid)!r}, "w").write(str(child.pid))
time.sleep(600)
"""
    works, why = doctor.run(code, timeout=2.0)
    assert not works
    assert "does not load within 2 s" in why
    deadline = time.monotonic() + 10
    while (alive := _runs(int(pid.read_text()))) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not alive


def _runs(pid: int) -> bool:
    """Whether a process runs; one that has ended and waits for its parent does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False


def test_doctor_reads_what_a_noisy_import_found_and_why_a_bad_one_failed() -> None:
    noisy = "print('[INFO] hello'); print('no newline', end=' '); found = 'version 1'"
    assert doctor.run(noisy, timeout=60.0) == (True, "version 1")
    assert doctor.run("import os; os._exit(7)", timeout=60.0) == (False, "ended with status 7")
