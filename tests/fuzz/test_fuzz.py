"""Random trainings of stacked workers, call by call against matrices in float64.

300 of them in CI; 3,000 fresh ones with CONSENSUS_OPT_LONG=1.
"""

from __future__ import annotations

import json
import tempfile
import warnings
from dataclasses import asdict
from pathlib import Path

import pytest
from hypothesis import given

from tests.fuzz.cases import CASES, STREAMING_CASES, Case
from tests.fuzz.run import Run
from tests.fuzz.streaming import StreamingRun
from tests.support.thoroughness import examples


@examples(200)
@given(CASES)
def test_each_call_of_a_random_training_does_what_matrices_say(case: Case) -> None:
    check(Run, case)


@examples(100)
@given(STREAMING_CASES)
def test_each_call_of_a_random_streaming_training_moves_the_part_in_turn(case: Case) -> None:
    check(StreamingRun, case)


def check(kind: type[Run], case: Case) -> None:
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        log = Path(folder, "rounds.jsonl")
        run = kind(case, log)
        for name, argument in case.calls:
            run.call(name, argument)
        lines = log.read_text().splitlines() if log.exists() else []
        assert [json.loads(line) for line in lines] == [
            pytest.approx(asdict(record), nan_ok=True) for record in run.records
        ]
