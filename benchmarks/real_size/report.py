"""The tables and the figure of the runs at real size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size import predictions, studies
from benchmarks.real_size.jobs import BASELINES, NO_NETWORK, OVERFIT, TASKS, Job
from benchmarks.real_size.studies import METHODS, RATES, SEEDS, run_of

KEPT = Path(__file__).parents[1] / "results" / "real_size.json"
MISSING = "not run"
Seeds = dict[int, float]
_COLUMNS = "fp32", "fp16", "PowerSGD", *METHODS
_ACCURACIES = "gradients or method", "accuracy of each seed, %", "mean", "minus fp32, points"
_PLANNED = "fp32", "fp16", *METHODS
_DRAWN = {"resnet": "torchrun", "vit": "deepspeed"}
_COLOURS = dict(zip(_COLUMNS, ("#4c4c4c", "#a6a6a6", "#cc79a7", "#e69f00", "#0072b2"), strict=True))


class TimedRuns(NamedTuple):
    """One row of the table of times, with the run of each method on the same processor."""

    task: str
    launcher: str
    link: int
    runs: dict[str, Run]


def tables(runs: Sequence[Run]) -> Iterator[str]:
    for table in tuning, accuracy, ablations, scatter, clock, low_rank, plan, dppf:
        yield table(runs)


def title(method: str) -> str:
    return method if method in BASELINES else f"`{method}()`"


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


def accuracy(runs: Sequence[Run]) -> str:
    rows = []
    for baseline, methods in studies.COMPARED.items():
        for job in studies.beside(baseline, methods):
            cells = _accuracies(runs, job, baseline)
            if cells:
                rows.append([TASKS[job.task].model, str(job.nodes), title(job.method), *cells])
    return report.markdown(["model", "nodes", *_ACCURACIES], rows)


def ablations(runs: Sequence[Run]) -> str:
    rows = []
    for name, ablation in studies.ABLATIONS.items():
        cells = _accuracies(runs, ablation.job, studies.VIT)
        if cells:
            losses = list(by_seed(runs, ablation.job, "loss").values())
            sent = fmean(by_seed(runs, ablation.job, "sent").values())
            rows.append([name, *cells, report.spread(losses, 3), f"{sent / 1e9:.1f}"])
    headings = "ViT-B/16 with", *_ACCURACIES[1:], "test loss", "GB sent by a node"
    return report.markdown(headings, rows)


def scatter(runs: Sequence[Run]) -> str:
    rows = []
    for job in studies.scatter():
        if job.seed != SEEDS[0]:  # the first seed's row shows all seeds
            continue
        cells = _accuracies(runs, job, studies.ONE_RATE)
        if cells:
            rows.append([job.launcher, title(job.method), *cells])
    return report.markdown(["ViT-B/16 with one rate, under", *_ACCURACIES], rows)


def _accuracies(runs: Sequence[Run], job: Job, baseline: Job) -> list[str]:
    """Return three cells: the accuracy of each seed, their mean, and its gap to the baseline.

    The list is empty if no seed has run.
    """
    own = by_seed(runs, job, "test")
    if not own:
        return []
    seeds = ", ".join(f"{own[seed]:.2f}" if seed in own else MISSING for seed in SEEDS)
    gap = ""
    if job != baseline:
        gap = report.spread(gaps(own, by_seed(runs, baseline, "test")), 2)
    return [seeds, report.spread([*own.values()], 2), gap]


def seconds(run: Run) -> float:
    """Return the job's time. If it stopped early, only its further training steps are added."""
    missing = TASKS[run["task"]].epochs - len(run["training"])
    return float(run["seconds"] + missing * fmean(run["training"]))


def timed(runs: Sequence[Run]) -> Iterator[TimedRuns]:
    """Yield each row of the table of times whose jobs have all run on one processor."""
    for row in studies.timed_rows():
        for found in studies.complete_runs(row.jobs, runs):
            yield TimedRuns(row.task, row.launcher, row.link, found)


def clock(runs: Sequence[Run]) -> str:
    rows = []
    for task, launcher, link, found in timed(runs):
        cells = [_cell(found, each) if each in found else "" for each in (*_COLUMNS, NO_NETWORK)]
        rate = f"{RATES[task][link]} ({predictions.link(found):.1f})"
        processor = " ".join(found["fp32"]["processor"].replace("(R)", "").split()[:2])
        rows.append([f"{TASKS[task].model}, {launcher}", processor, rate, *cells])
    headings = "job", "processor", "Mbit/s (link)", *map(title, _COLUMNS), NO_NETWORK
    return report.markdown(headings, rows)


def _cell(found: dict[str, Run], method: str) -> str:
    run = found[method]
    minutes = f"{seconds(run) / 60:.1f}"
    if method == NO_NETWORK:
        return minutes
    outcome = f"{run['test']:.1f} %" if "test" in run else "from one epoch"
    if method == "fp32":
        return f"{minutes} ({outcome})"
    speedup = seconds(found["fp32"]) / seconds(run)
    return f"**{speedup:.1f}x**, {minutes} ({outcome})"


def low_rank(runs: Sequence[Run]) -> str:
    """Return the timed jobs of PowerSGD with a low rank and of streaming, if they have run."""
    rows = []
    for run in studies.runs_of(studies.low_rank(), runs):
        minutes = f"{seconds(run) / 60:.1f}"
        loss = "diverged" if run["loss"] is None else f"{run['loss']:.3f}"
        gigabytes = f"{run['sent'] / 1e9:.2f}"
        rows.append([title(run["method"]), minutes, f"{run['test']:.2f}", loss, gigabytes])
    headings = "method", "minutes", "test accuracy, %", "test loss", "GB sent by a node"
    return report.markdown(headings, rows)


def overheads(found: dict[str, Run]) -> dict[str, predictions.Overhead]:
    """Return the overhead of each option that `plan` knows."""
    known = (each for each in _PLANNED if each in found)
    return {each: predictions.overhead(found[each], found[NO_NETWORK]) for each in known}


def fastest(found: dict[str, Run]) -> str:
    """Return the option of `plan` whose whole job took the least time."""
    return min((each for each in _PLANNED if each in found), key=lambda each: seconds(found[each]))


def plan(runs: Sequence[Run]) -> str:
    """Return the measured and the predicted overheads, and the fastest and the advised method."""
    rows = []
    for task, launcher, link, found in timed(runs):
        cells = dict.fromkeys(_PLANNED, "")
        for method, overhead in overheads(found).items():
            cells[method] = f"{overhead.measured:.2f}; {overhead.predicted:.2f}"
        job = f"{TASKS[task].model}, {launcher}"
        methods = f"{title(fastest(found))}; {title(predictions.advice(found))}"
        rows.append([job, str(RATES[task][link]), *cells.values(), methods])
    return report.markdown(["job", "Mbit/s", *map(title, _PLANNED), "fastest; recommended"], rows)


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


def draw(path: Path, runs: Sequence[Run]) -> None:
    """Draw the validation accuracy over minutes behind link 10, for one launcher of each model."""
    rival = run_of(next(studies.low_rank()), runs)
    panels = []
    for task, launcher, link, found in sorted(timed(runs), key=lambda row: row.task):
        if link != 10 or launcher != _DRAWN[task]:
            continue
        if rival and "PowerSGD" in found:  # show it with its faster setting
            found = found | {"PowerSGD": rival}
        panels.append(partial(_panel, task, launcher, found))
    if panels:
        report.figure(path, panels, columns=len(panels))


def _panel(task: str, launcher: str, found: dict[str, Run], axes: Any) -> None:
    for method in studies.CLOCKED[task, launcher]:
        run = found[method]
        minutes = [end / 60 for end in run["ends"]]
        label = title(run["method"]).strip("`") + (", first epoch" if "test" not in run else "")
        axes.plot(minutes, run["val"], "o-", color=_COLOURS[method], label=label)
    heading = f"{TASKS[task].model} under {launcher}, two nodes at {RATES[task][10]} Mbit/s"
    labels = {"xlabel": "minutes", "ylabel": "validation accuracy after each epoch, %"}
    report.style(axes, heading, "best", xlim=(0, None), **labels)
