"""The tables of the study, from its stored runs."""

from collections.abc import Sequence

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.ladder.jobs import FLAPPING, STARTS, Job

NEAR, FAR, FLAPPING_LIMIT, START_LIMIT = 1.05, 1.25, 1.15, 60
"""The aims: most jobs are within the first factor of the best method, and all within the second."""


def ratio(run: Run) -> float:
    """Return the step of `auto()` over that of the fastest method that it could have chosen."""
    return run["auto"] / min(run["rungs"].values())


def start_steps(run: Run) -> float:
    """Return what the start has cost, in steps without a network."""
    return run["start"] / run["computation"]


def is_miss(job: Job, run: Run) -> bool:
    """Tell whether a run has missed the aim of its job."""
    if job in STARTS:
        return start_steps(run) > START_LIMIT
    return ratio(run) > (FLAPPING_LIMIT if job.fast_link else NEAR)


def _counted(jobs: Sequence[Job], runs: Sequence[Run]) -> list[Run]:
    """Return the last run of each job that has one; only a miss is run again."""
    return [found[-1] for job in jobs if (found := select(runs, **job._asdict()))]


def _script(run: Run) -> str:
    passes = f"{run['passes']} passes{'' if run['no_sync'] else ' without no_sync()'}"
    habits = passes * (run["passes"] > 1), run["collective"], "host ahead" * run["runs_ahead"]
    return ", ".join(filter(None, [run["engine"], run["model"], run["optimizer"], *habits]))


def details(jobs: Sequence[Job], runs: Sequence[Run]) -> str:
    """Return a row for each job."""
    rows = []
    for run in _counted([*jobs, *STARTS, *FLAPPING], runs):
        cluster = f"{run['nodes']}", f"{run['link']:g}", f"{1000 * run['round_trip']:g}"
        methods = run["chosen"], min(run["rungs"], key=run["rungs"].get)
        figures = f"{ratio(run):.2f}", f"{start_steps(run):.0f}" if "start" in run else ""
        rows.append([run["name"], run["gpu"], _script(run), *cluster, *methods, *figures])
    headings = "job", "GPU", "script", "nodes", "link", "round trip, ms", "chosen", "fastest"
    return report.markdown([*headings, "step ÷ fastest", "the start, in steps"], rows)


def summary(jobs: Sequence[Job], runs: Sequence[Run]) -> str:
    """Return the figures of the manual, for the simulated GPU and for real processes."""
    rows = []
    for gpu, title in ("simulated", "simulated GPU"), ("none", "CPU processes"):
        own = select(runs, gpu=gpu)
        ratios = list(map(ratio, _counted(jobs, own)))
        near = f"{sum(each <= NEAR for each in ratios)} of {len(ratios)}"
        start = list(map(start_steps, _counted(STARTS, own)))
        flapping = list(map(ratio, _counted(FLAPPING, own)))
        if own:
            rows.append([title, near, _worst(ratios, 2), _worst(start, 0), _worst(flapping, 2)])
    steady = f"jobs within {NEAR} of the fastest method", "the worst job"
    others = "the start behind link 300, in steps", "a link that flaps ÷ the fastest method"
    return report.markdown(["", *steady, *others], rows)


def _worst(values: Sequence[float], digits: int) -> str:
    return f"{max(values):.{digits}f}" if values else ""
