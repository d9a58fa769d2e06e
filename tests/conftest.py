"""Tests of an engine run where the engine is installed; in CI every engine has to be.

A test says what it needs by a marker (mpi, horovod, deepspeed). Where that is missing the test is
left out and the header says so; in CI the run fails instead, so that nothing goes untested unseen.
"""

import atexit
import gc
import logging
import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support import preload, thoroughness

pytest_plugins = ["pytester", "tests.support.suites"]

ENGINES = {
    "mpi": ("mpi4py", "mpirun"),
    "horovod": ("horovod", "horovodrun"),
    "deepspeed": ("deepspeed", "deepspeed"),
}


def missing_engines() -> list[str]:
    """The engines whose Python package or launcher is not there."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    return [
        engine
        for engine, (package, launcher) in ENGINES.items()
        if find_spec(package) is None or shutil.which(launcher, path=path) is None
    ]


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "let every process of a job import torch itself (see tests/support/preload)"
    parser.addoption("--no-preload", action="store_true", help=text)


def pytest_configure(config: pytest.Config) -> None:
    thoroughness.seed_property_tests()
    os.environ.setdefault("CONSENSUS_OPT_SECRET", secrets.token_hex(16))  # not a file in the home
    missing = missing_engines()
    if missing and os.environ.get("CI"):
        raise pytest.UsageError(
            f"in CI every engine has to be installed, and {', '.join(missing)} is not; "
            "write `make engines`"
        )
    if sys.platform == "linux":  # ranks inherit it, and their threads interrupt each other less
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    in_worker = hasattr(config, "workerinput")  # of xdist, which inherits the servers
    if sys.platform == "linux" and not in_worker and not config.getoption("--no-preload"):
        config.add_cleanup(preload.start().close)


def pytest_report_header() -> str:
    missing = missing_engines()
    left_out = f"; left out: tests of {', '.join(missing)} (make engines)" if missing else ""
    return f"engines: {', '.join(e for e in ENGINES if e not in missing) or 'none'}{left_out}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    missing = set(missing_engines())
    left_out = {item for item in items if missing & {mark.name for mark in item.iter_markers()}}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(tryfirst=True)  # before the fixtures of any scope
def pytest_runtest_setup(item: pytest.Item) -> None:
    thoroughness.seed_generators()
    tests = (getattr(item, name, None) for name in ("obj", "cls"))
    if not thoroughness.LONG and any(map(thoroughness.is_unseeded, tests)):
        pytest.fail("this property test is not seeded; write @examples(n) in place of its settings")


def pytest_collection_finish() -> None:
    gc.freeze()  # or each garbage collection walks through all that was imported
    atexit.register(gc.unfreeze)  # or Triton lists its frozen objects as leaks


@pytest.fixture(autouse=True)
def log_level() -> Iterator[None]:
    """Scripts and benchmarks silence the package's log, which later tests read."""
    yield
    logging.getLogger("consensus_opt").setLevel("INFO")
