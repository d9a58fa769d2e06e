"""What a release saved opens whole, and training goes on to where the release itself came.

Where a rule has changed since, a test puts the old one back, so that any lost value would show.
"""

import math
import pickle
import shutil
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.common.unscaled import without_column_scales
from consensus_opt import (
    ConsensusOptimizer,
    QuantizedState,
    RoundRecord,
    auto,
    checkpoint,
    gossip_sgd,
)
from consensus_opt.methods.motion import Motion
from tests.released import states
from tests.released.bases import released_bases
from tests.support.earlier_rules import capped_rate, released_rule
from tests.support.harness import run_ranks
from tests.support.launchers import launch, report
from tests.support.problems import same
from tests.support.shared_jobs import needs, selected

SAVED = [(release, *each) for release, cases in states.RELEASES.items() for each in cases]
OF_AUTO = [case for case in SAVED if case[1] == "auto"]
"""These had chosen local steps, which ``auto()`` no longer takes."""
OF_FACTORS = [case for case in SAVED if case[1] in states.FACTORED]
CASES = [case for case in SAVED if case not in OF_AUTO + OF_FACTORS]
NEAR = {name: each.near for name, each in states.ONE_BIT.items() if each.near}
"""The trainings under control, whose decisions may improve."""
LAGS = {("0.3.0", "control_three"): 0.16}
"""With a quarter of a bit, the released mean itself lags so far behind that of undamped steps."""
CONTROLLED = [case for case in CASES if case[1] in NEAR]
DAMPED = {("0.3.0", "control_three"), ("0.3.0", "tolerance")}
"""These took damped steps with a bit rate for each part, for which the package has no code."""
ONLY_NEAR = [c for c in CONTROLLED if c[0] == "4f4dd6c" or c[:2] in DAMPED]
EXACT = [case for case in CASES if case not in ONLY_NEAR]
"""The cases whose numbers this tree reproduces, with the rule of their release."""
UNMEASURED = ("share", "share_ring", "one_bit_delayed", "low_rank", "changed")
"""With a fixed share and Adam, the shortfall was taken to be the root of the workers' number."""
UNSCALED = "gradients_two"
"""It was saved without column scales."""
FACTORS = ("low_rank", "low_rank_three", "round_trip")
"""Their bases came from another iteration."""
FULL_RELEASES = [release for release in states.RELEASES if "." in release and release != "0.1.0"]
"""Their archives also hold records and a Horovod optimizer."""


class Resumed(NamedTuple):
    """One worker of a case: where this tree and the release end, and whether it opened as saved."""

    reached: Tensor
    released: Tensor
    is_as_saved: bool | None = None


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    unpacked = tmp_path_factory.mktemp("released")
    for release in states.RELEASES:
        shutil.unpack_archive(Path(__file__).with_name(f"{release}.tar.xz"), unpacked / release)
    return unpacked


def earlier_rule(release: str, name: str) -> AbstractContextManager[Any] | None:
    """Return a context with the rule under which a training was saved, if that has changed."""
    if release in ("0.8.0", "0.9.0"):
        return None
    if name == UNSCALED:
        return without_column_scales()
    if name in UNMEASURED:
        return unmeasured_shortfall()
    if name in FACTORS:
        return released_bases()
    if release == "0.3.0" and name in NEAR:
        return released_rule()
    return capped_rate() if name in NEAR and states.ONE_BIT[name].with_adam else None


@contextmanager
def unmeasured_shortfall() -> Iterator[None]:
    root = mock.patch.object(Motion, "shortfall", lambda _, n: math.sqrt(n))
    with capped_rate(), root, released_bases():
        yield


def resume_all(rank: int, folder: Path, workers: int, chosen: list[Any]) -> dict[Any, Resumed]:
    found = {}
    for release in states.RELEASES:
        place = folder / release
        cases = [each for each in states.cases_of(release, workers) if (release, *each) in chosen]
        numbers = torch.load(states.reached_file(place, rank, workers)) if cases else {}
        for name, form in cases:
            released = numbers[name, form]
            try:
                run = states.load(place, name, form)
                has_changed = name in (*NEAR, *UNMEASURED, UNSCALED, *FACTORS)
                is_whole = is_as_saved(run, place, form, rank) if has_changed else None
                reached = run.train(states.END).numbers()
                found[release, name, form, "today's rule"] = Resumed(reached, released)
                if (rule := earlier_rule(release, name)) and (release, name, form) in EXACT:
                    with rule:
                        reached = states.load(place, name, form).train(states.END).numbers()
            except Exception as error:
                raise AssertionError(f"{name} of {release} does not resume from {form}") from error
            found[release, name, form] = Resumed(reached, released, is_whole)
            if name in states.ONE_BIT and form == "state_dict" and (release, name, form) in EXACT:
                run = states.load(place, name, form)
                run.optimizer.reset_memory()
                with earlier_rule(release, name) or nullcontext():
                    reached = run.train(states.END).numbers()
                found[release, name, "reset"] = Resumed(reached, released)
    return found


def is_as_saved(run: states.Run, folder: Path, form: str, rank: int) -> bool:
    """Compare the parameters and the states of the optimizer and its control with the file."""
    saved = torch.load(folder / run.name / f"state-{rank}.pt")
    source = 0 if form == "before_wrapping" else rank  # wrapping broadcasts the parameters
    weights = torch.load(folder / run.name / f"state-{source}.pt")["model"]
    return (
        same(run.model.state_dict(), weights)
        and same(run.optimizer.inner.state_dict()["state"], saved["optimizer"]["state"])
        and run.optimizer.clock == states.SAVED
        and (form not in ("state_dict", "pickle") or has_memory_of(run, saved["optimizer"]))
    )


def has_memory_of(run: states.Run, saved: dict[str, Any]) -> bool:
    """Tell whether the residuals, or the control's state and the reference, are saved again."""
    before, now = saved["consensus"], run.optimizer.state_dict()["consensus"]
    if run.name == UNSCALED:
        residuals = before["history"]["residuals"]
        return bool(residuals) and same(residuals, now["history"]["residuals"])
    kept = {
        key: each
        for key, each in before["memory"].items()
        if key not in ("allocation", "is damped")
    }
    if before["memory"].get("is damped"):  # the level counted quarters of a bit
        kept["level"] = 1 + kept["level"] / 4
    had_control = run.name != "one_bit_delayed"
    return (
        ({"level", "step"} <= before["memory"].keys()) == had_control
        and kept.items() <= now["memory"].items()
        and same(*(each["history"]["compressed"][0][0] for each in (before, now)))
    )


@pytest.fixture(scope="module")
def resumed(request: pytest.FixtureRequest, folder: Path) -> dict[Any, list[Resumed]]:
    """The workers of each case."""
    chosen = selected(request, CASES, "case")
    jobs = [run_ranks(n, resume_all, folder, n, chosen, timeout=400) for n in (2, 3)]
    return {case: [rank[case] for rank in ranks] for ranks in jobs for case in ranks[0]}


@pytest.mark.parametrize("case", CONTROLLED, ids="-".join)
def test_a_state_under_control_opens_as_saved(resumed: dict[Any, list[Resumed]], case: Any) -> None:
    assert all(worker.is_as_saved for worker in resumed[case])


@pytest.mark.parametrize("case", CONTROLLED, ids="-".join)
def test_under_another_control_the_mean_ends_near_the_released_one(
    resumed: dict[Any, list[Resumed]], case: Any
) -> None:
    workers = resumed[(*case, "today's rule")]
    apart = torch.stack([worker.reached - worker.released for worker in workers])
    assert apart.mean(0)[:-2].abs().max() <= LAGS.get(case[:2], NEAR[case[1]])  # without the counts


@pytest.mark.parametrize("case", EXACT, ids="-".join)
def test_a_released_state_goes_on_to_the_released_numbers(
    resumed: dict[Any, list[Resumed]], case: Any
) -> None:
    for worker in resumed[case]:
        torch.testing.assert_close(worker.reached, worker.released, rtol=0, atol=1e-7)


@pytest.mark.parametrize(
    "case",
    [c[:2] for c in EXACT if c[1] in states.ONE_BIT and c[2] == "state_dict"],
    ids="-".join,
)
@needs(lambda case: (*case, "state_dict"))
def test_a_lost_reference_would_show(resumed: dict[Any, list[Resumed]], case: Any) -> None:
    for worker in resumed[(*case, "reset")]:
        assert (worker.reached - worker.released)[:-2].abs().max() > 1e-4  # without the counts


@pytest.mark.parametrize(
    "case",
    [c[:2] for c in CASES if c[1] in states.QUANTIZED and c[2] == "state_dict"],
    ids="-".join,
)
@needs(lambda case: (*case, "before_wrapping"), lambda case: (*case, "state_dict"))
def test_lost_residuals_would_show(resumed: dict[Any, list[Resumed]], case: Any) -> None:
    """A plain optimizer has loaded the state, and has dropped them."""
    without, whole = (resumed[(*case, f)][0] for f in ("before_wrapping", "state_dict"))
    assert (without.reached - whole.released).abs().max() > 1e-5


@pytest.mark.parametrize(
    "case", [case for case in CASES if case[1] in (*UNMEASURED, UNSCALED, *FACTORS)], ids="-".join
)
def test_a_state_of_a_rule_that_has_gone_opens_whole_and_ends_near(
    resumed: dict[Any, list[Resumed]], case: Any
) -> None:
    assert all(worker.is_as_saved for worker in resumed[case])
    workers = resumed[(*case, "today's rule")]
    reached = torch.stack([worker.reached[:-2] for worker in workers]).mean(0)
    released = torch.stack([worker.released[:-2] for worker in workers]).mean(0)
    assert reached.dist(released) < (0.03 if case[1] == UNSCALED else 0.1) * released.norm()


def resume_auto(rank: int, folder: Path) -> None:
    for release, name, form in OF_AUTO:
        place = folder / release
        saved = [torch.load(place / name / f"state-{each}.pt")["model"] for each in range(2)]
        weights = [torch.cat([p.flatten() for p in each.values()]) for each in saved]
        assert not torch.equal(*weights)
        run = states.load(place, name, form)
        assert (run.optimizer.method, run.optimizer.clock) == (auto(link=30), states.SAVED)
        run.optimizer.param_groups[0]["lr"] = 0.0
        run.optimizer.zero_grad()
        run.model(states.wave(rank, 5, 3)).sum().backward()
        run.optimizer.step()
        torch.testing.assert_close(run.numbers()[:-2], sum(weights) / 2, rtol=0, atol=1e-7)

        reached = states.resume(place, name, form)[:-2]
        dist.all_gather(of_both := [reached.clone(), reached.clone()], reached)
        assert torch.equal(*of_both), (release, form)
        released = [torch.load(states.reached_file(place, each, 2)) for each in range(2)]
        mean = sum(each[name, form][:-2] for each in released) / 2
        assert reached.dist(mean) < 0.5 * (sum(weights) / 2).dist(mean), (release, form)


def test_a_state_with_a_choice_of_auto_resumes_from_the_workers_mean(folder: Path) -> None:
    run_ranks(2, resume_auto, folder)


def resume_factors(rank: int, folder: Path) -> None:
    for release, name, form in OF_FACTORS:
        place = folder / release
        saved = torch.load(place / name / f"state-{rank}.pt")
        run = states.load(place, name, form)
        again = run.optimizer.state_dict()
        assert same(run.model.state_dict(), saved["model"])
        assert same(again["state"], saved["optimizer"]["state"])
        before, now = (each["consensus"]["history"] for each in (saved["optimizer"], again))
        ((_, residual),) = before["residuals"]["matrices"]
        assert residual.any()
        assert same(now["residuals"], before["residuals"]), (release, form)

        start = run.numbers()
        released = torch.load(states.reached_file(place, rank, 2))[name, form]
        reached = run.train(states.END).numbers()
        assert reached[:-2].dist(released[:-2]) < 0.2 * start[:-2].dist(released[:-2])


def test_a_state_of_low_rank_gradients_opens_with_its_residuals(folder: Path) -> None:
    run_ranks(2, resume_factors, folder)


def resume_hook(rank: int, folder: Path) -> None:
    state = pickle.loads((folder / f"hook-{rank}.pickle").read_bytes())
    released = torch.load(folder / f"hook-{rank}.pt")
    torch.testing.assert_close(states.hook_gradients(state), released, rtol=0, atol=1e-7)
    assert (states.hook_gradients(QuantizedState()) - released).abs().max() > 1e-4


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"])
def test_a_released_state_of_the_hook_keeps_its_residuals(folder: Path, release: str) -> None:
    run_ranks(states.RANKS, resume_hook, folder / release)


@pytest.mark.parametrize("release", states.RELEASES)
def test_a_released_state_with_a_numpy_learning_rate_loads(folder: Path, release: str) -> None:
    run = states.start("period")
    checkpoint.load(folder / release / "numpy", run.model, run.optimizer)
    assert run.optimizer.param_groups[0]["lr"] == 0.25


def test_the_first_releases_error_feedback_is_dropped_on_another_graph(folder: Path) -> None:
    saved = torch.load(folder / "0.1.0" / "gossip_references" / "state-0.pt")["optimizer"]
    method = gossip_sgd("star", 3, compress="int8")
    optimizer = ConsensusOptimizer(states.sgd(states.network()), method)
    with pytest.warns(UserWarning, match="error-feedback state.*the topology has changed"):
        optimizer.load_state_dict(saved)


@pytest.mark.parametrize("release", FULL_RELEASES)
def test_released_records_unpickle(folder: Path, release: str) -> None:
    records = pickle.loads((folder / release / "records-0.pickle").read_bytes())
    assert [(type(r), r.step, r.round) for r in records] == [
        (RoundRecord, 2 * k, k) for k in (1, 2)
    ]


@pytest.mark.horovod
def test_a_released_horovod_optimizer_goes_on_to_the_released_numbers(folder: Path) -> None:
    places = [folder / release for release in FULL_RELEASES]
    ranks = launch("horovodrun-gloo", states.RANKS, __name__, list(map(str, places)))
    for rank, reached in enumerate(ranks):
        released = [torch.load(place / "horovod" / f"reached-{rank}.pt") for place in places]
        torch.testing.assert_close(reached, released, rtol=0, atol=1e-7)


if __name__ == "__main__":
    import horovod.torch as hvd

    hvd.init()
    report(hvd.rank(), [states.resume(Path(each), "horovod", "pickle") for each in sys.argv[1:]])
    hvd.barrier()
