"""Random trainings of stacked workers, call by call against matrices in float64 or invariants.

About 250 of them in CI; 5,000 fresh ones with CONSENSUS_OPT_LONG=1.
"""

import json
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from itertools import product
from pathlib import Path

import hypothesis.strategies as st
import pytest
import torch
from hypothesis import given

from consensus_opt import controlled_streaming
from tests.fuzz.cases import (
    CASES,
    QUANTIZED_CASES,
    STREAMING_CASES,
    WORKERS,
    Case,
    Spec,
    one_bit_cases,
)
from tests.fuzz.one_bit import Twins
from tests.fuzz.quantized import QuantizedRun
from tests.fuzz.run import Run
from tests.fuzz.streaming import StreamingRun
from tests.support.thoroughness import examples


@pytest.mark.parametrize(
    ("kind", "workers"),
    [*product(("control", "share", "streaming"), WORKERS), ("dppf", "two"), ("dppf", "more")],
)
@examples(6, 100)
@given(st.data())
def test_a_random_training_in_one_bit_keeps_its_mean_resumes_bitwise_and_converges(
    kind: str, workers: str, data: st.DataObject
) -> None:
    case = data.draw(one_bit_cases(kind, workers))
    with quiet_log() as log:
        twins = Twins(case, log)
        follow(twins, case, log)
        twins.run.check_that_workers_meet()


def test_a_resume_just_after_a_new_parameter_was_broadcast_is_exact() -> None:
    """The round in flight is sent again, and has to measure the distance as it did at first."""
    scalar = Spec((), torch.float32, "plain", False)
    steps = [("step", "all")] * 3
    calls = [*steps * 3, ("add", scalar), steps[0], ("save and load", "same"), *steps]
    adam = partial(torch.optim.Adam, lr=0.1)
    case = Case(2, [scalar], adam, controlled_streaming(), 4, False, True, calls)
    with quiet_log() as log:
        twins = Twins(case, log)
        follow(twins, case, log)
    assert [each.distance for each in twins.records] == [
        each.distance for each in twins.twin.records
    ]


@examples(100, 2000)
@given(CASES)
def test_each_call_of_a_random_training_does_what_matrices_say(case: Case) -> None:
    with quiet_log() as log:
        follow(Run(case, log), case, log)


@examples(50, 1000)
@given(STREAMING_CASES)
def test_each_call_of_a_random_streaming_training_moves_the_part_in_turn(case: Case) -> None:
    with quiet_log() as log:
        follow(StreamingRun(case, log), case, log)


@examples(50, 1000)
@given(QUANTIZED_CASES)
def test_R273_each_quantized_step_is_the_plain_one_with_the_references_mean(case: Case) -> None:
    with quiet_log() as log:
        follow(QuantizedRun(case, log), case, log)


@contextmanager
def quiet_log() -> Iterator[Path]:
    """Yield a file for the records of a training whose warnings are ignored."""
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield Path(folder, "rounds.jsonl")


def follow(run: Run | Twins, case: Case, log: Path) -> None:
    for name, argument in case.calls:
        run.call(name, argument)
    lines = log.read_text().splitlines() if log.exists() else []
    assert [json.loads(line) for line in lines] == [
        pytest.approx(asdict(record), nan_ok=True) for record in run.records
    ]
