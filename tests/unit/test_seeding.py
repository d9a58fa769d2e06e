"""A short run of the tests draws the same random numbers every time."""

import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.harness import run_ranks
from tests.support.thoroughness import LONG, SEED, examples, is_unseeded


@pytest.mark.parametrize("own", [lambda test: test, examples(5), settings(max_examples=5)])
def test_a_property_test_is_seeded_without_asking(own: settings) -> None:
    assert is_unseeded(own(given(st.integers())(lambda number: None))) == LONG


def test_the_guard_finds_a_property_test_that_opts_out() -> None:
    assert is_unseeded(settings(derandomize=False)(given(st.integers())(lambda number: None)))


@pytest.mark.skipif(LONG, reason="a long run draws fresh examples")
def test_examples_do_not_depend_on_the_imported_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn: list[int] = []

    @examples(200)
    @given(st.integers())
    def draw(number: int) -> None:
        drawn.append(number)

    draw()
    module = ModuleType("literals")
    module.__file__ = str(tmp_path / "literals.py")
    Path(module.__file__).write_text(str(list(range(10**6, 10**6 + 1000))))
    monkeypatch.setitem(sys.modules, "literals", module)
    draw()
    assert drawn[:200] == drawn[200:]


def initial_seed(rank: int) -> int:
    return torch.initial_seed()


def test_torch_is_seeded_in_a_test_and_in_its_ranks() -> None:
    assert [torch.initial_seed(), *run_ranks(1, initial_seed)] == [SEED, SEED]
