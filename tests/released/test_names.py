"""The names that the manual of a release has shown keep working.

``names.txt`` lists them below ``consensus_opt``, with their arguments.
"""

import ast
import inspect
import pkgutil
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import error_of, run_ranks

LINES = Path(__file__).with_name("names.txt").read_text().splitlines()
ENGINES = ("deepspeed", "horovod", "mpi")


def check(line: str) -> None:
    """Raise where a program could no longer use this name as the line has it."""
    path, bracket, arguments = f"consensus_opt.{line}".partition("(")
    parent, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(parent)
    if inspect.isclass(owner) and not bracket and not hasattr(owner, name):
        ours = [base for base in owner.__mro__ if base.__module__.startswith("consensus_opt")]
        sources = "".join(map(inspect.getsource, ours))
        assert re.search(rf"self\.{name}\b|\n    {name}:", sources), "no such attribute"
        return
    found = pkgutil.resolve_name(path)
    if bracket:
        now = inspect.signature(found)
        now = now.replace(parameters=[p for p in now.parameters.values() if p.name != "self"])
        check_arguments(ast.parse(f"def f({arguments}: ...").body[0].args, now)


def check_arguments(old: Any, now: inspect.Signature) -> None:
    ordered, named = [a.arg for a in old.args], [a.arg for a in old.kwonlyargs]
    defaults = dict(zip(reversed(ordered), reversed(old.defaults), strict=False))
    defaults |= {name: value for name, value in zip(named, old.kw_defaults, strict=True) if value}
    bound = now.bind(*ordered, **{name: name for name in named}).arguments
    assert all(bound.get(name, name) == name for name in ordered), "another order"
    now.bind(**dict.fromkeys([*ordered, *named]))
    now.bind(**{name: None for name in (*ordered, *named) if name not in defaults})
    for name in defaults.keys() & now.parameters.keys() - {"timeout"}:  # None follows the job's
        if isinstance(value := getattr(defaults[name], "value", None), int | float):
            assert now.parameters[name].default == value, f"another default for {name}"


def broken(rank: int, lines: list[str]) -> list[str]:
    found = []
    for line in lines:
        try:
            check(line)
        except (AssertionError, AttributeError, TypeError) as error:
            found.append(f"{line}: {error}")
    return found


def engine_of(line: str) -> str | None:
    return next((name for name in ENGINES if line.startswith(f"integrations.{name}")), None)


@pytest.mark.parametrize(
    "engine", [None, *(pytest.param(name, marks=getattr(pytest.mark, name)) for name in ENGINES)]
)
def test_names_take_their_released_arguments(
    engine: str | None,
) -> None:
    """In another process, because importing an engine changes the one that does it."""
    (found,) = run_ranks(1, broken, [line for line in LINES if engine_of(line) == engine])
    assert not found, "\n".join(found)


def test_the_check_notices_what_would_break_a_program() -> None:
    lines = ["gone", "Every.gone", "Every(steps)", "local_sgd()", "lsgd(pull, period)"]
    lines += ["lsgd(period=5)", "dppf(period, radius)"]
    assert len(broken(0, lines)) == len(lines)


def test_each_name_of_the_reference_works_after_a_plain_import() -> None:
    pages = (Path(__file__).parents[2] / "docs" / "reference").glob("*.md")
    names = {*re.findall(r"\bconsensus_opt(?:\.\w+)+", page.read_text()) for page in pages}
    assert "consensus_opt.checkpoint.save" in names
    without_engines = (n for n in names if not engine_of(n.removeprefix("consensus_opt.")))
    assert error_of("\n".join(["import consensus_opt", *sorted(without_engines)])) == "nothing"
