"""Each line appears once, wherever the script sends its log."""

import subprocess
import sys

import pytest

from consensus_opt import log

# The module runs alone in a new process, so that a test needs neither torch nor any cleaning up.
SCRIPT = """
import builtins, logging, os, sys
exec(open({path!r}).read(), ours := {{}})
log = logging.getLogger("consensus_opt")
{setup}
ours["LOG"].info("a line of %s", "5 µs")
ours["LOG"].warning("an event")
ours["write"]("a notice of 5 %")
print("the end")
"""
ALL = ["a line", "an event", "a notice"]
SETUPS = {
    "pass": ALL,
    "builtins.print = lambda *_, **__: None": ALL,
    "logging.basicConfig(level='ERROR')": ALL,
    "log.addHandler(logging.StreamHandler(sys.stdout))": ALL,
    "log.setLevel('WARNING')": ALL[1:],
    "logging.disable()": ALL[2:],
}
FAILURES = {
    "full disk": "os.dup2(os.open('/dev/full', os.O_WRONLY), 2)",
    "closed pipe": "reader, writer = os.pipe(); os.close(reader); os.dup2(writer, 2)",
    "closed descriptor": "os.close(2)",
    "no stream": "sys.stderr = None",
}


def run(setup: str) -> str:
    """Return the output of a process that is unbuffered, as under torchrun, and has succeeded."""
    script = SCRIPT.format(path=log.__file__, setup=setup)
    command = [sys.executable, "-I", "-S", "-u", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    return done.stdout + done.stderr


@pytest.mark.parametrize(("setup", "expected"), SETUPS.items())
def test_each_message_appears_once_unless_it_is_silenced(setup: str, expected: list[str]) -> None:
    output = run(setup)
    assert [output.count(text) for text in ALL] == [text in expected for text in ALL], output


@pytest.mark.parametrize("handlers", ["pass", "logging.basicConfig()"])
@pytest.mark.parametrize("failure", FAILURES)
def test_a_log_that_fails_ends_nothing(failure: str, handlers: str) -> None:
    assert run(f"{FAILURES[failure]}; {handlers}") == "the end\n"
