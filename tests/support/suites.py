"""pytest's option ``--suite``: CI runs the quick tests, and then the rest."""

import re
from pathlib import Path

import pytest

_LINES = (Path(__file__).parents[1] / "quick.txt").read_text().splitlines()
QUICK = [line for line in _LINES if line and not line.startswith("#")]
COLLECTED = pytest.StashKey[list[str]]()
"""The names of all collected tests, before any is deselected."""


def matches(entry: str, name: str) -> bool:
    """Tell whether a test's name begins with the entry, in which ``*`` stands for any text."""
    pattern = re.escape(entry).replace(r"\*", ".*")
    return re.match(pattern, name) is not None


def suite_of(test: pytest.Item) -> str:
    is_listed = any(matches(entry, test.nodeid) for entry in QUICK)
    return "quick" if is_listed and not test.get_closest_marker("slow") else "rest"


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "run the tests of tests/quick.txt, the rest, or all (the default)"
    parser.addoption("--suite", choices=["quick", "rest", "all"], default="all", help=text)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick suite the imports of the files in which it has no test."""
    if config.getoption("--suite") != "quick" or collection_path.is_dir():
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    is_listed = any(matches(entry.partition("::")[0], file) for entry in QUICK)
    return None if is_listed else True  # False would overrule --ignore


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.stash[COLLECTED] = [item.nodeid for item in items]
    suite = config.getoption("--suite")
    if suite == "all":
        return
    left_out = {item for item in items if suite_of(item) != suite}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
