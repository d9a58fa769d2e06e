"""How long tests with a long version run: seconds in CI, minutes with CONSENSUS_OPT_LONG=1.

A short run draws the same random numbers every time, and a long run draws fresh examples.
"""

import os
import random
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

LONG = os.environ.get("CONSENSUS_OPT_LONG") == "1"
long = pytest.mark.skipif(not LONG, reason="a long variant of other tests; run make test-long")
"""Marks a job that repeats what shorter ones cover, with another launcher, method or size."""
SEED = 271828
"""No test chooses this seed, so none draws the same numbers twice by accident."""


def crossed(rows: Iterable[Any], columns: Iterable[Any], whole: int = 0) -> list[tuple[Any, Any]]:
    """Pair all rows with all columns in a long run, and else as the black squares of a chessboard.

    Each row and each column still occurs. The first ``whole`` rows always meet all columns.
    """
    numbered = list(enumerate(columns))
    return [
        (row, column)
        for i, row in enumerate(rows)
        for j, column in numbered
        if LONG or i < whole or (i + j) % 2 == 0
    ]


def paired(rows: Iterable[Any], columns: Iterable[Any], whole: int = 0) -> list[tuple[Any, Any]]:
    """Like ``crossed``, but a short run has only a diagonal, on which each row and column occurs.

    It is for two choices that different layers of the package handle, such as a method and an
    engine, when other tests check each layer by itself.
    """
    rows, columns = list(rows), list(columns)
    shorter = min(len(rows), len(columns))
    return [
        (row, column)
        for i, row in enumerate(rows)
        for j, column in enumerate(columns)
        if LONG or i < whole or (i - j) % shorter == 0
    ]


def examples(short: int, long: int | None = None) -> settings:
    """Settings of a property test: its number of examples in a short run, and in a long one."""
    return settings(max_examples=(long or 10 * short) if LONG else short)


def time_limit(short: float) -> float:
    """The seconds after which a job counts as hanging, if a long run gives it more cases."""
    return 3 * short if LONG else short


def seed_property_tests() -> None:
    """Set the defaults that all property tests inherit. Call it before they are imported."""
    slow = [HealthCheck.too_slow, HealthCheck.data_too_large]
    settings.register_profile(
        "ours", derandomize=not LONG, deadline=None, suppress_health_check=slow
    )
    settings.load_profile("ours")
    if not LONG and hasattr(providers, "_get_local_constants"):
        # Hypothesis also draws the literals of all local modules that are imported by then, so the
        # examples would depend on the tests that ran before, and on each edit of the source.
        providers._get_local_constants = providers.Constants


def is_unseeded(test: object) -> bool:
    """Tell whether this is a property test or state machine that draws anew in each run."""
    own = getattr(test, "_hypothesis_internal_use_settings", getattr(test, "settings", None))
    return isinstance(own, settings) and not own.derandomize


def seed_generators() -> None:
    """Seed the global generators of torch, NumPy and Python."""
    torch.manual_seed(SEED)
    np.random.seed(SEED)
    random.seed(SEED)
