"""Jobs that call ``set_method()`` at drawn steps, around a resume and an overflow.

Each change and each step is compared with the plain references, and the resumed job with the one
that went on. ``CONSENSUS_OPT_LONG=1`` draws many more plans.
"""

from functools import cache
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch
from torch import Tensor

from tests.differential.changes.engines import can_overflow
from tests.differential.changes.plans import IDENTICAL, METHODS, STEPS, Oracle, Plan, draw
from tests.differential.changes.scenarios import SCENARIOS
from tests.support.launchers import RARE_CYCLES, launch
from tests.support.thoroughness import LONG, time_limit

JOBS: dict[str, tuple[str, dict[str, int]]] = {
    "torch": ("torchrun", {"DDP": 0, "late DDP": 7, "FSDP2": 10}),
    "mpi": ("mpirun", {"MPI": 13}),
    "horovod": ("horovodrun-gloo", {"Horovod": 18}),
    "deepspeed": ("torchrun", {"ZeRO 0": 22, "ZeRO 1": 23, "ZeRO 2": 25, "ZeRO 3": 28}),
    "frameworks": ("torchrun", {"Accelerate": 31, "Trainer": 32, "Lightning": 37}),
}
"""For each job its launcher, and the seed of each engine in it."""
MORE = range(100, 115) if LONG else ()
JOB_OF = {engine: job for job, (_, engines) in JOBS.items() for engine in engines}


def case(engine: str, seed: int | str) -> Any:
    job = JOB_OF[engine]
    marks = [getattr(pytest.mark, job)] if job in ("mpi", "horovod", "deepspeed") else []
    return pytest.param(job, engine, seed, marks=marks, id=f"{engine}-{seed}")


CASES = [case(each, seed) for each, job in JOB_OF.items() for seed in (JOBS[job][1][each], *MORE)]
OTHERS = [case(each, name) for name, (_, engines) in SCENARIOS.items() for each in engines]


@pytest.fixture(scope="module")
def reports(request: pytest.FixtureRequest) -> Any:
    """Return a function that runs the selected cases of a job, once."""
    tests = [each for each in request.session.items if each.path == request.path]
    chosen = [each.callspec.params for each in tests if hasattr(each, "callspec")]

    @cache
    def run(job: str) -> list[Any] | AssertionError:
        cases = [f"{each['engine']}:{each['seed']}" for each in chosen if each["job"] == job]
        env = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "240", "TORCHDYNAMO_DISABLE": "1", **RARE_CYCLES}
        with TemporaryDirectory() as folder:
            arguments = [str(Path(folder)), *cases]
            worker = "tests.differential.changes.worker"
            try:
                return launch(JOBS[job][0], 4, worker, arguments, time_limit(780), env)
            except AssertionError as error:
                return error

    return run


@pytest.mark.parametrize(("job", "engine", "seed"), CASES)
def test_a_job_changes_its_method_as_the_references_do(
    reports: Any, job: str, engine: str, seed: int
) -> None:
    if isinstance(found := reports(job), AssertionError):
        raise found
    plan = draw(seed, can_overflow(engine))
    whole, resumed = zip(*(each[f"{engine}:{seed}"] for each in found), strict=True)
    is_fp16 = engine.startswith("ZeRO") and can_overflow(engine)
    assert_follows_the_oracle(plan, [weights for weights, _ in whole], 0.01 if is_fp16 else 1e-4)
    for step in range(STEPS):
        if plan.method_at(step) in IDENTICAL:
            assert len({scales[step] for _, scales in whole}) == 1, step
    for (weights, scales), (again, scales_again) in zip(whole, resumed, strict=True):
        for step in range(plan.resume, STEPS):
            assert torch.equal(again[step][2], weights[step][2]), (plan, step)
            assert scales_again[step] == scales[step], (plan, step)


@pytest.mark.parametrize(("job", "engine", "seed"), OTHERS)
def test_a_scenario(reports: Any, job: str, engine: str, seed: str) -> None:
    if isinstance(found := reports(job), AssertionError):
        raise found
    assert [each[f"{engine}:{seed}"] for each in found] == [["passed"]] * 4


def assert_follows_the_oracle(plan: Plan, ranks: list[Any], tolerance: float) -> None:
    oracle = Oracle(plan)
    for step in range(STEPS):
        of_ranks = torch.stack([torch.stack(each[step]) for each in ranks], dim=1)
        before, changed, after = of_ranks[:, :: plan.replica_size]
        assert torch.equal(of_ranks[2], after.repeat_interleave(plan.replica_size, dim=0))
        name = plan.method_at(step)
        if name in IDENTICAL:
            assert torch.equal(after, after[:1].expand_as(after)), (plan, step)
        if name == "8 bits":  # a shard rounds otherwise, and the momentum remembers that
            tolerance = 0.03
        if step in plan.changes:
            expected = oracle.change(step, before)
            assert_near(changed, expected, plan.method_at(step - 1), 1e-4, (plan, step, "change"))
        assert_near(after, oracle.step(step, changed), name, tolerance, (plan, step))


def assert_near(found: Tensor, expected: Tensor, name: str, tolerance: float, place: Any) -> None:
    """Compare in units of a typical update, whose norm is about 0.1.

    A round of controlled streaming depends on the layout of the shards, but keeps the mean: exactly
    for two workers, and for four up to the rounding of its second message.
    """
    if name == "controlled streaming":
        found, expected = found.mean(0), expected.mean(0)
        tolerance = max(tolerance, 0.01) if place[0].replica_size == 2 else 1.0
    assert (found - expected).norm(dim=-1).max() <= 0.1 * tolerance, place


def test_the_short_run_draws_every_kind_of_change() -> None:
    seeds = {seed for _, engines in JOBS.values() for seed in engines.values()}
    plans = [draw(seed, can_overflow=True) for seed in seeds]
    pairs = {pair for each in plans for pair in pairwise([each.first, *each.changes.values()])}
    assert {first for first, _ in pairs} == {second for _, second in pairs} == set(METHODS)
    assert len({(first in IDENTICAL, second in IDENTICAL) for first, second in pairs}) == 4
    assert {each.saves_first for each in plans if each.resume in each.changes} == {False, True}
    # An overflow leaves one worker's loss scale and schedule behind, just before a change.
    assert any(
        each.method_at(step) not in IDENTICAL and each.method_at(step + 1) in IDENTICAL
        for each in plans
        for step, _ in [each.overflow]
    )
