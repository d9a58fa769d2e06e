"""Lines and warnings appear once under any setup of a script, unless it names the package."""

import subprocess
import sys

import pytest

from consensus_opt import log

# The module runs alone in a new process, so that a test needs neither torch nor any cleaning up.
SCRIPT = """
import builtins, io, logging, logging.config, os, sys, warnings
exec(open({path!r}).read(), ours := {{}})
log = logging.getLogger("consensus_opt")
{setup}
ours["LOG"].info("a line of 5 µs")
ours["LOG"].warning("an event")
for _ in range(2):
    ours["warn"]("a warning of 5 µs")
print("the end")
"""
ALL = ["a line", "an event", "a warning"]
ROOT = "logging.basicConfig(stream=sys.stdout)"
SETUPS = {
    "pass": ALL,
    "builtins.print = lambda *_, **__: None": ALL,
    "logging.basicConfig(level='ERROR')": ALL,
    f"{ROOT}; logging.root.handlers[0].setLevel('WARNING')": ALL,
    "logging.root.addHandler(logging.NullHandler())": ALL,
    "logging.config.dictConfig({'version': 1}); logging.captureWarnings(True)": ALL,
    "logging.config.dictConfig({'version': 1, 'loggers': {'consensus_opt': {}}})": ALL,
    "logging.disable()": ALL[1:],
    "warnings.simplefilter('ignore')": ALL,
    f"{ROOT}; warnings.filterwarnings('ignore', '.*', UserWarning)": ALL,
    "warnings.filterwarnings('ignore', module='torch')": ALL,
    "warnings.filterwarnings('ignore', 'a warn'); warnings.simplefilter('ignore')": ALL[:2],
    "log.setLevel('WARNING')": ALL[1:],
    "log.setLevel('ERROR'); warnings.simplefilter('ignore')": [],
    "log.addHandler(logging.NullHandler())": ALL[2:],
}
FAILURES = {
    "full disk": "os.dup2(os.open('/dev/full', os.O_WRONLY), 2)",
    "closed pipe": "reader, writer = os.pipe(); os.close(reader); os.dup2(writer, 2)",
    "closed descriptor": "os.close(2)",
    "closed stream": "sys.stderr.close()",
    "no stream": "sys.stderr = None",
    "encoding": "sys.stderr = io.TextIOWrapper(io.BytesIO(), 'ascii')",
}


def run(setup: str) -> str:
    """Return the output of a process that has ended with status 0."""
    command = [sys.executable, "-I", "-S", "-c", SCRIPT.format(path=log.__file__, setup=setup)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    return done.stdout + done.stderr


@pytest.mark.parametrize(("setup", "expected"), SETUPS.items())
def test_each_message_appears_once_unless_it_is_silenced(setup: str, expected: list[str]) -> None:
    output = run(setup)
    assert [output.count(text) for text in ALL] == [text in expected for text in ALL], output


@pytest.mark.parametrize("handlers", ["pass", "logging.basicConfig()"])
@pytest.mark.parametrize("failure", FAILURES)
def test_a_log_that_fails_neither_raises_nor_changes_the_exit_status(
    failure: str, handlers: str
) -> None:
    assert run(f"{FAILURES[failure]}; {handlers}") == "the end\n"


def test_a_log_goes_on_when_the_disk_has_room_again() -> None:
    lost = f"{FAILURES['full disk']}; ours['write']('a lost line')"
    output = run(f"good = os.dup(2); {lost}; os.dup2(good, 2)")
    assert [output.count(text) for text in (*ALL, "a lost line")] == [1, 1, 1, 0]
