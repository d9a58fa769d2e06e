"""The two suites make up all tests, and a shared job runs what was selected."""

import pytest

from tests.support import suites

SHARED_JOB = """
import pytest
from tests.support.shared_jobs import needs, selected

@pytest.fixture(scope="module")
def job(request):
    print("the job runs", selected(request, {checks}, "name"))

@pytest.mark.parametrize("name", ["trains", "saves"])
def test_by_parameter(job, name): ...

@needs("loads_{{stage}}", "saves")
@pytest.mark.parametrize("stage", [2, 3])
def test_by_mark(job, stage): ...
"""
CHECKS = ["trains", "saves", "loads_2", "loads_3"]


def test_each_entry_of_a_suite_names_a_test(pytestconfig: pytest.Config) -> None:
    """Otherwise a test that is renamed would leave the suite unnoticed."""
    has_collected_all = pytestconfig.args == ["tests"]
    collected = pytestconfig.stash[suites.COLLECTED]
    for entry in suites.QUICK:
        assert (pytestconfig.rootpath / entry.partition("::")[0]).exists(), entry
        if has_collected_all:
            assert any(suites.matches(entry, name) for name in collected), entry


@pytest.mark.parametrize(
    ("suite", "expected"),
    [("quick", {"listed"}), ("rest", {"other", "elsewhere", "listed_but_slow"})],
)
def test_each_test_is_in_one_suite(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, suite: str, expected: set[str]
) -> None:
    monkeypatch.setattr(suites, "QUICK", ["test_first.py::*listed"])
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(
        test_first="""
            import pytest
            def test_listed(): ...
            @pytest.mark.slow
            def test_listed_but_slow(): ...
            def test_other(): ...
        """,
        test_second="def test_elsewhere(): ...",
    )
    run = pytester.inline_run("--suite", suite, plugins=[suites])
    passed, _, _ = run.listoutcomes()
    assert {each.head_line.removeprefix("test_") for each in passed} == expected


@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ("test_job.py", CHECKS),
        ("-k=trains", ["trains"]),
        ("test_job.py::test_by_mark[3]", ["saves", "loads_3"]),
    ],
)
def test_a_shared_job_runs_the_selected_checks_in_its_own_order(
    pytester: pytest.Pytester, selection: str, expected: list[str]
) -> None:
    pytester.makeini("[pytest]\nmarkers = needs")
    pytester.makepyfile(test_job=SHARED_JOB.format(checks=CHECKS))
    assert f"the job runs {expected}" in pytester.runpytest("-s", selection).stdout.str()


def test_a_check_that_no_test_needs_is_an_error(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = needs")
    pytester.makepyfile(test_job=SHARED_JOB.format(checks=[*CHECKS, "forgotten"]))
    result = pytester.runpytest("-k=trains")
    result.assert_outcomes(errors=1)
    assert "no test needs the checks ['forgotten']" in result.stdout.str()
