"""What a release saved loads: training goes on to the numbers that the release itself reached."""

from __future__ import annotations

import pickle
import shutil
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
from torch import Tensor

from benchmarks.quality.released_rule import released_rule
from consensus_opt import (
    ConsensusOptimizer,
    QuantizedState,
    RoundRecord,
    checkpoint,
    gossip_sgd,
    quantized_gradients,
)
from tests.released import states
from tests.support.harness import run_ranks
from tests.support.launchers import launch, report
from tests.support.problems import same
from tests.support.shared_jobs import needs, selected

CASES = [(release, *each) for release, cases in states.RELEASES.items() for each in cases]
NEAR = {name: each.near for name, each in states.ONE_BIT.items() if each.near}
"""The trainings under control, whose decisions may improve."""
LAGS = {("0.3.0", "control_three"): 0.16}
"""With a quarter of a bit, the released mean itself lags so far behind that of undamped steps."""
CONTROLLED = [case for case in CASES if case[1] in NEAR]
DAMPED = {("0.3.0", "control_three"), ("0.3.0", "tolerance")}
"""These took damped steps with a bit rate for each part, for which the package has no code."""
ONLY_NEAR = [case for case in CONTROLLED if case[0] == "4f4dd6c" or case[:2] in DAMPED]
EXACT = [case for case in CASES if case not in ONLY_NEAR]
"""The cases whose numbers this tree reproduces; under control, with the rule of their release."""
EARLIER_RULES = {"0.3.0": released_rule}
"""A release needs an entry here once the default rule has changed after it."""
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


def resume_all(rank: int, folder: Path, workers: int, chosen: list[Any]) -> dict[Any, Resumed]:
    found = {}
    for release in states.RELEASES:
        place = folder / release
        its_rule = EARLIER_RULES.get(release, nullcontext)
        cases = [each for each in states.cases_of(release, workers) if (release, *each) in chosen]
        numbers = torch.load(states.reached_file(place, rank, workers)) if cases else {}
        for name, form in cases:
            released = numbers[name, form]
            try:
                run = states.load(place, name, form)
                is_whole = is_as_saved(run, place, form, rank) if name in NEAR else None
                reached = run.train(states.END).numbers()
                if name in NEAR:
                    found[release, name, form, "today's rule"] = Resumed(reached, released)
                if name in NEAR and release in EARLIER_RULES and (release, name, form) in EXACT:
                    with its_rule():
                        reached = states.load(place, name, form).train(states.END).numbers()
            except Exception as error:
                raise AssertionError(f"{name} of {release} does not resume from {form}") from error
            found[release, name, form] = Resumed(reached, released, is_whole)
            if name == "gradients_two" and form in ("checkpoint", "state_dict"):
                found[release, form, "column scales"] = with_column_scales(place, form, released)
            if name in states.ONE_BIT and form == "state_dict" and (release, name, form) in EXACT:
                run = states.load(place, name, form)
                run.optimizer.reset_memory()
                with its_rule():
                    reached = run.train(states.END).numbers()
                found[release, name, "reset"] = Resumed(reached, released)
    return found


def with_column_scales(folder: Path, form: str, released: Tensor) -> Resumed:
    """Resume as a script does that has not changed, and so has today's default."""
    name = "gradients_two"
    training = states.QUANTIZED[name]._replace(method=quantized_gradients())
    with mock.patch.dict(states.QUANTIZED, {name: training}):
        run = states.load(folder, name, form)
    saved = torch.load(folder / name / f"state-{states.own_rank()}.pt")["optimizer"]
    both = saved, run.optimizer.state_dict()
    before, now = (each["consensus"]["history"]["residuals"] for each in both)
    is_whole = bool(before) and same(before, now) and same(*(each["state"] for each in both))
    return Resumed(run.train(states.END).numbers(), released, is_whole)


def is_as_saved(run: states.Run, folder: Path, form: str, rank: int) -> bool:
    """Compare the parameters and the states of the optimizer and its control with the file."""
    saved = torch.load(folder / run.name / f"state-{rank}.pt")
    source = 0 if form == "before_wrapping" else rank  # wrapping broadcasts the parameters
    weights = torch.load(folder / run.name / f"state-{source}.pt")["model"]
    return (
        same(run.model.state_dict(), weights)
        and same(run.optimizer.inner.state_dict()["state"], saved["optimizer"]["state"])
        and run.optimizer.clock == states.SAVED
        and (form not in ("state_dict", "pickle") or has_control_of(run, saved["optimizer"]))
    )


def has_control_of(run: states.Run, saved: dict[str, Any]) -> bool:
    """Tell whether the control's state and the reference of the compression are saved again."""
    before, now = saved["consensus"], run.optimizer.state_dict()["consensus"]
    kept = {
        key: each
        for key, each in before["memory"].items()
        if key not in ("allocation", "is damped")
    }
    if before["memory"].get("is damped"):  # the level counted quarters of a bit
        kept["level"] = 1 + kept["level"] / 4
    return (
        {"level", "step", "target"} <= before["memory"].keys()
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


@pytest.mark.parametrize("form", ["checkpoint", "state_dict"])
@needs(lambda form: ("0.4.0", "gradients_two", form))
def test_a_state_without_column_scales_opens_whole_with_them(
    resumed: dict[Any, list[Resumed]], form: str
) -> None:
    first, second = resumed["0.4.0", form, "column scales"]
    assert first.is_as_saved
    assert second.is_as_saved
    assert torch.equal(first.reached, second.reached)
    assert 0 < first.reached.dist(first.released) < 0.03 * first.released[:-2].norm()


def resume_hook(rank: int, folder: Path) -> None:
    state = pickle.loads((folder / f"hook-{rank}.pickle").read_bytes())
    released = torch.load(folder / f"hook-{rank}.pt")
    torch.testing.assert_close(states.hook_gradients(state), released, rtol=0, atol=1e-7)
    assert (states.hook_gradients(QuantizedState()) - released).abs().max() > 1e-4


@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.7.0"])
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


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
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
