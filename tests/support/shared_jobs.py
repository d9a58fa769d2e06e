"""Lets a job that several tests share run only the checks of the tests that were selected.

A test names its checks with ``@needs(...)``, unless they are simply the values of its parameters.
The fixture that starts the job asks ``selected`` which of its checks to run.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import pytest

from tests.support.harness import run_ranks
from tests.support.launchers import run_checks


def needs(*checks: Any) -> pytest.MarkDecorator:
    """Name the checks whose results a test reads, and those that have to run before them.

    A check that depends on the test's parameters is given as a format string, such as
    ``"folders_{name}"``, or as a function that takes all of the parameters.
    """
    return pytest.mark.needs.with_args(*checks)


def selected[Check: Hashable](
    request: pytest.FixtureRequest, checks: Iterable[Check], *by: str
) -> list[Check]:
    """Return the checks that the selected tests of this file need, in the order of ``checks``.

    Args:
        request: That of a fixture with the scope "module".
        checks: All checks of the job. Each must be needed by some test, or it would never run.
        by: The parameter whose value is the check of a test without ``@needs``. The values of
            several parameters form a tuple.
    """
    checks = list(checks)
    with_a_test = _needed(request.node.collect(), request.fixturename, by)
    orphans = [check for check in checks if check not in with_a_test]
    assert not orphans, f"no test needs the checks {orphans}; name them in a test's @needs(...)"

    tests = [test for test in request.session.items if test.path == request.path]
    needed = _needed(tests, request.fixturename, by)
    return [check for check in checks if check in needed]


def run_selected(
    request: pytest.FixtureRequest, n: int, checks: Mapping[str, Any], timeout: float = 120.0
) -> list[dict[str, tuple[bool, Any]]]:
    """Attempt on n ranks the checks that the selected tests have as their parameter ``name``."""
    chosen = {name: checks[name] for name in selected(request, checks, "name")}
    return run_ranks(n, run_checks, chosen, timeout=timeout)


def _needed(tests: Iterable[Any], fixture: str | None, by: Sequence[str]) -> set[Hashable]:
    """Return what those of the tests need that use the fixture."""
    users = [test for test in tests if fixture in test.fixturenames]
    return {check for test in users for check in _checks_of(test, by)}


def _checks_of(test: pytest.Function, by: Sequence[str]) -> list[Hashable]:
    parameters = test.callspec.params if hasattr(test, "callspec") else {}
    mark = test.get_closest_marker("needs")
    if mark:
        return [_filled_in(check, parameters) for check in mark.args]
    has_parameters = by and all(name in parameters for name in by)
    assert has_parameters, f"{test.nodeid} uses a shared job; name its checks with @needs(...)"
    values = tuple(parameters[name] for name in by)
    return [values if len(values) > 1 else values[0]]


def _filled_in(check: Any, parameters: Mapping[str, Any]) -> Hashable:
    if isinstance(check, str):
        return check.format(**parameters)
    return check(**parameters) if callable(check) else check
