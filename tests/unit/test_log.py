"""Lines and warnings appear once under any setup of a script, unless it names the package."""

from __future__ import annotations

import subprocess
import sys

import pytest

from consensus_opt import _log

# The module runs alone in a new process, so that a test needs neither torch nor any cleaning up.
SCRIPT = """
import builtins, logging, logging.config, sys, warnings
exec(open({path!r}).read(), ours := {{}})
log = logging.getLogger("consensus_opt")
{setup}
ours["LOG"].info("a line")
ours["get_logger"]("consensus_opt.elastic").warning("an event")
for _ in range(2):
    ours["warn"]("a warning")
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


@pytest.mark.parametrize(("setup", "expected"), SETUPS.items())
def test_each_message_appears_once_unless_it_is_silenced(setup: str, expected: list[str]) -> None:
    command = [sys.executable, "-I", "-S", "-c", SCRIPT.format(path=_log.__file__, setup=setup)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    output = done.stdout + done.stderr
    assert [output.count(text) for text in ALL] == [text in expected for text in ALL], output
