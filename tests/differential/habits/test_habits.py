"""Unedited scripts with drawn habits, each run plain and under ``consensus-opt run --method``.

What is equal on all ranks of the plain library has to be equal under ``auto``. The same holds for
local steps, apart from each worker's loss scale. Their refusals are in ``tests/prefix``.
``CONSENSUS_OPT_LONG=1`` draws many more.
"""

from functools import cache
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest

from tests.differential.habits.scripts import FALLBACKS, Outcome, Script, draw
from tests.support.launchers import launch
from tests.support.thoroughness import LONG, time_limit

JOBS: dict[str, tuple[str, list[str]]] = {
    "torch": ("torchrun", ["DDP", "FSDP2"]),
    "horovod": ("horovodrun-gloo", ["Horovod"]),
    "deepspeed": ("torchrun", [f"ZeRO {stage}" for stage in range(4)]),
    "frameworks": ("torchrun", ["Accelerate", "Trainer", "Lightning"]),
}
"""For each job its launcher, and its engines."""
CASES = [
    pytest.param(
        job,
        engine,
        seed,
        marks=[getattr(pytest.mark, job)] if job in ("horovod", "deepspeed") else [],
        id=f"{engine}-{seed}",
    )
    for job, (_, engines) in JOBS.items()
    for engine in engines
    for seed in range(21 if LONG else 1)
]


@pytest.fixture(scope="module")
def reports(request: pytest.FixtureRequest) -> Any:
    """Return a function that runs the selected cases of a job, once."""
    tests = [each for each in request.session.items if each.path == request.path]
    chosen = [each.callspec.params for each in tests if hasattr(each, "callspec")]

    @cache
    def run(job: str) -> list[Any] | AssertionError:
        cases = [f"{each['engine']}:{each['seed']}" for each in chosen if each["job"] == job]
        env = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "240", "TORCHDYNAMO_DISABLE": "1"}
        with TemporaryDirectory() as folder:
            worker = "tests.differential.habits.worker"
            try:
                return launch(JOBS[job][0], 4, worker, [folder, *cases], time_limit(780), env)
            except AssertionError as error:
                return error

    return run


@pytest.mark.parametrize(("job", "engine", "seed"), CASES)
def test_a_script_ends_with_equal_decisions_and_near_its_plain_loss(
    reports: Any, job: str, engine: str, seed: int
) -> None:
    if isinstance(found := reports(job), AssertionError):
        raise found
    script = draw(engine, seed)
    plain = [each[f"{engine}:{seed}"][0][0] for each in found]
    ranks, fallbacks = zip(*(each[f"{engine}:{seed}"][1] for each in found), strict=True)
    if script.update != "shares work late" or not script.evaluator.endswith("early"):
        assert set(fallbacks) == {script.has_local_steps and script.update in FALLBACKS}, script
    assert_ranks_agree(script, plain, list(ranks))
    assert_is_near(script, plain[0], ranks[0])


def assert_ranks_agree(script: Script, plain: list[Outcome], ranks: list[Outcome]) -> None:
    names = ["decisions", "values", "buffer"]
    if not (script.has_local_steps and script.guard == "scaler"):
        names.append("updates")
    losses = "results", "final", "moving_average"  # BatchNorm's statistics may be a rank's own
    names += [n for n in losses if all(getattr(p, n) == getattr(plain[0], n) for p in plain)]
    for other in ranks[1:]:
        assert other.moving_average == pytest.approx(ranks[0].moving_average, rel=0.01), script
        for name in names:
            assert getattr(other, name) == getattr(ranks[0], name), (name, script)


def assert_is_near(script: Script, plain: Outcome, first: Outcome) -> None:
    # The buffer is written late, so it tells to which of its first models a script has gone back.
    early_bests = {int(np.argmin(each.results[:4])) for each in (first, plain)}
    if len(first.results) == len(plain.results) and not (script.goes_back and len(early_bests) > 1):
        assert first.buffer == plain.buffer, script
    evaluated, loaded = first.best
    # Trainer itself averages the losses of ranks with their own statistics, and saves rank 0's.
    if script.has_local_steps or plain.best[1] == pytest.approx(plain.best[0], rel=1e-6):
        assert loaded == pytest.approx(evaluated, rel=1e-6), script
    tolerance = 0.1 if script.evaluator.endswith("early") else 0.03  # it may stop at another step
    assert first.final == pytest.approx(plain.final, rel=tolerance), script
    assert first.moving_average == pytest.approx(plain.moving_average, rel=tolerance), script
