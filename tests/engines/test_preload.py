"""A launcher sees no difference between a preloaded process and a fresh one."""

import fcntl
import sys
from pathlib import Path

import pytest

from benchmarks.common import launchers
from tests.support.preload import FRESH

PROGRAM = """
import atexit, os, signal, sys
atexit.register(print, "at exit")
print(__name__, sys.argv, sys.path[0], os.getcwd(), os.environ["WORD"], file=sys.stderr)
exec(sys.argv[1])
"""


@pytest.fixture
def python(tmp_path: Path) -> list[str]:
    (tmp_path / "program.py").write_text(PROGRAM)
    return [sys.executable, str(tmp_path / "program.py")]


@pytest.mark.parametrize(
    ("end", "status"), [("sys.exit(85)", 85), ("1 / 0", 1), ("signal.raise_signal(9)", -9)]
)
def test_output_and_status_are_those_of_a_fresh_process(
    python: list[str], end: str, status: int
) -> None:
    runs = [launchers.execute([*python, end], 120, {"WORD": "a", **how}) for how in ({}, FRESH)]
    assert [run.status for run in runs] == [status] * 2
    # A library that the newest torch imports reports its own leaks after Python has ended.
    outputs = (run.output.partition("nanobind: leaked")[0] for run in runs)
    preloaded, fresh = ([n for n in each.splitlines() if n[0] != " "] for each in outputs)
    assert preloaded == fresh


def test_code_on_the_command_line_runs_as_in_a_fresh_process(pytestconfig: pytest.Config) -> None:
    code = f"{PROGRAM}# from consensus_opt.cli import main"
    line = [sys.executable, "-c", code, "sys.exit('torch' in sys.modules)"]
    preloaded, fresh = (launchers.execute(line, 120, {"WORD": "a", **how}) for how in ({}, FRESH))
    assert preloaded.output.startswith(fresh.output)
    assert (preloaded.status, fresh.status) == (not pytestconfig.getoption("--no-preload"), 0)


@pytest.mark.parametrize(("name", "status"), [("TERM", 7), ("KILL", -9)])
def test_a_signal_to_the_started_process_reaches_the_program(
    python: list[str], name: str, status: int
) -> None:
    code = f"""
import fcntl, time
fcntl.flock(lock := open(__file__), fcntl.LOCK_EX)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
os.kill(int(os.environ["WORD"]), signal.SIG{name})
for _ in range(36000):  # a signal that comes just before a sleep does not interrupt it
    time.sleep(0.1)
"""
    line = ["sh", "-c", 'WORD=$$ exec "$@"', "sh", *python, code]
    assert launchers.execute(line, 120).status == status
    with open(python[1]) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # blocks while the program lives
