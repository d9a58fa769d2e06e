"""The names and module paths of all releases keep working.

``names.txt`` lists them below ``consensus_opt``, with their arguments, and ``modules.txt`` the
paths of modules. Lines are only ever added.
"""

from __future__ import annotations

import ast
import inspect
import pickle
import pkgutil
import re
import sys
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import consensus_opt
from consensus_opt import Method, dppf, sharpness
from consensus_opt.rounds.monitoring import heterogeneity
from tests.support.harness import run_ranks

LINES = Path(__file__).with_name("names.txt").read_text().splitlines()
MODULES = Path(__file__).with_name("modules.txt").read_text().splitlines()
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


def import_released(path: str) -> None:
    """Import a module; if its file has moved, that has to warn at the importing line."""
    place = Path(consensus_opt.__file__).parent.joinpath(*path.split("."))
    has_moved = not (place.with_suffix(".py").exists() or (place / "__init__.py").exists())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        exec(compile(f"import consensus_opt.{path}", "script.py", "exec"), {})
    ours = [w for w in caught if str(w.message).startswith(f"consensus_opt.{path} is deprecated")]
    expected = [(DeprecationWarning, "script.py", 1)] if has_moved else []
    assert [(w.category, w.filename, w.lineno) for w in ours] == expected, path


def use_release(rank: int, modules: list[str], lines: list[str]) -> list[str]:
    for path in modules:
        import_released(path)
    return broken(rank, lines)


def engine_of(line: str) -> str | None:
    return next(
        (n for n in ENGINES if line.startswith((f"integrations.{n}", f"backends.{n}"))), None
    )


@pytest.mark.parametrize(
    "engine", [None, *(pytest.param(name, marks=getattr(pytest.mark, name)) for name in ENGINES)]
)
def test_released_modules_import_and_names_take_their_released_arguments(
    engine: str | None,
) -> None:
    """In another process, because importing an engine changes the one that does it."""
    own = ([line for line in lines if engine_of(line) == engine] for lines in (MODULES, LINES))
    (found,) = run_ranks(1, use_release, *own)
    assert not found, "\n".join(found)


def test_the_check_notices_what_would_break_a_program() -> None:
    lines = ["gone", "Every.gone", "Every(steps)", "local_sgd()", "lsgd(pull, period)"]
    lines += ["lsgd(period=5)", "dppf(period, radius)"]
    assert len(broken(0, lines)) == len(lines)


def test_a_moved_name_warns_at_the_line_that_uses_it() -> None:
    with pytest.warns(DeprecationWarning, match="write consensus_opt.sharpness.low_pass") as caught:
        from consensus_opt.optimizer.sharpness import low_pass
    assert low_pass is sharpness.low_pass
    assert caught[0].filename == __file__
    with pytest.raises(ImportError):
        from consensus_opt.optimizer.sharpness import high_pass  # noqa: F401


def test_a_moved_module_is_an_attribute_of_its_old_package() -> None:
    with pytest.warns(DeprecationWarning, match="consensus_opt.rounds.telemetry is deprecated"):
        assert use_old_attribute() is consensus_opt.JsonLines


def use_old_attribute() -> object:
    """As the first use in a process: another test may have unpickled a record."""
    sys.modules.pop("consensus_opt.rounds.telemetry", None)
    vars(consensus_opt.rounds).pop("telemetry", None)
    return consensus_opt.rounds.telemetry.JsonLines


@pytest.mark.parametrize("path", ["gone", "rounds.gone", "rounds.telemetry.gone"])
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_unknown_module_path_is_not_found(path: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=f"consensus_opt.{path}"):
        import_module(f"consensus_opt.{path}")


def test_pickles_find_moved_classes() -> None:
    assert pickle.loads(b"cconsensus_opt.methods.recipes\nMethod\n.") is Method
    with pytest.warns(DeprecationWarning, match="Sharpness"):
        found = pickle.loads(b"cconsensus_opt.optimizer.sharpness\nSharpness\n.")
    assert found is sharpness.Sharpness


def test_dppf_says_which_of_two_arguments_it_ignores() -> None:
    with pytest.warns(UserWarning, match="ignores pull=0.5 beside alpha=0.2"):
        assert dppf(pull=0.5, alpha=0.2) == dppf(alpha=0.2)
    with pytest.warns(UserWarning, match="ignores radius=99 beside lam=0.5"):
        assert dppf(radius=99, lam=0.5) == dppf(lam=0.5)


def test_the_released_detector_of_data_that_differ_still_finds_a_bias() -> None:
    detector = heterogeneity.Heterogeneity(momentum=0.9)
    *_, correlation = (detector.find(updates=np.eye(2, 8)) for _ in range(60))
    assert "a correlation of 1.00" in heterogeneity.warning(correlation=correlation, step=60)


def test_the_reducing_engine_imports_from_its_earlier_module() -> None:
    from consensus_opt.quantized import _steps

    with pytest.warns(DeprecationWarning, match="ReducingEngine"):
        from consensus_opt.rounds.engine import ReducingEngine
    assert ReducingEngine is _steps.ReducingEngine


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_assignment_through_an_old_path_takes_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    from consensus_opt.quantized import _buckets

    monkeypatch.setattr("consensus_opt.integrations.gradient_buckets.BUCKET_VALUES", 7)
    assert _buckets.BUCKET_VALUES == 7
