"""All tables of the runs at real size. Those of the baseline's tuning and of DPPF are made here."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import far_report, rivals_report, studies
from benchmarks.real_size.jobs import OVERFIT, TASKS, Job
from benchmarks.real_size.rivals import SEEDS
from benchmarks.real_size.studies import run_of

KEPT = Path(__file__).parents[1] / "results" / "real_size.json"
Seeds = dict[int, float]


def tables(runs: Sequence[Run]) -> Iterator[str]:
    yield tuning(runs)
    yield from rivals_report.tables(runs)
    yield dppf(runs)
    yield from far_report.tables(runs)


def tuning(runs: Sequence[Run]) -> str:
    found = studies.runs_of(studies.tuning(), runs)
    rows = [
        [TASKS[run["task"]].model, f"`{run['flags']}`", f"{run['test']:.2f}", f"{run['loss']:.3f}"]
        for run in found
    ]
    return report.markdown(["model", "baseline with", "accuracy, %", "loss"], rows)


def by_seed(runs: Sequence[Run], job: Job, key: str) -> Seeds:
    """Return a figure of the job for each seed that has run."""
    found = (run_of(replace(job, seed=seed), runs) for seed in SEEDS)
    return {run["seed"]: run[key] for run in found if run}


def gaps(own: Seeds, baseline: Seeds) -> list[float]:
    return [own[seed] - baseline[seed] for seed in own if seed in baseline]


def dppf(runs: Sequence[Run]) -> str:
    def found(method: str, key: str) -> Seeds:
        return by_seed(runs, studies.regularized(method, SEEDS[0]), key)

    rows = []
    for method in studies.REGULARIZED:
        own = found(method, "test")
        if not own:
            continue
        is_ddp = method == "fp32"
        name = "DDP" if is_ddp else f"`{method}(2)`"
        test = report.spread([*own.values()], 2)
        gap = "" if is_ddp else report.spread(gaps(own, found("fp32", "test")), 2)
        fitted = fmean(found(method, "fitted").values())
        sent = fmean(found(method, "sent").values())
        valley = report.spread([*found(method, "valley").values()], 2)
        rows.append([name, test, gap, f"{fitted:.1f}", f"{sent / 1e9:.1f}", valley, str(len(own))])
    headings = "test accuracy, %", "minus DDP's", "training accuracy, %", "GB sent by a node"
    return report.markdown([TASKS[OVERFIT].model, *headings, "Inverse Mean Valley", "seeds"], rows)
