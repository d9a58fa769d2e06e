"""What `auto()` chooses, and what that costs. See docs/results.md.

    python -m benchmarks.auto --json benchmarks/results/auto.json --kept

Without --kept it makes the runs that the file lacks. The part "data" needs CIFAR-10. The others
need what `benchmarks.real_size` needs, and "clock" needs idle cores.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from benchmarks import network
from benchmarks.auto import clock, skew
from benchmarks.common import cifar, store
from benchmarks.common.launchers import ROOT
from benchmarks.common.store import select
from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import Job

_PARTS = "data", "clock", "losses"
_JOB = "{task}, {prefix}, {mbit} Mbit/s: done"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    parser = store.command_line("auto", __doc__)
    tasks = list(clock.SHORTENED)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS, help="to run")
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks, help="of whole jobs")
    options = store.parse(parser, arguments)
    parts = () if options.kept else options.parts
    if "data" in parts and (reason := cifar.obstacle()):
        parser.error(f"{reason}; or leave data out of --parts")
    if set(parts) - {"data"} and (reason := network.obstacle()):
        parser.error(f"{reason}; or write --parts data")
    if "data" in parts:
        runs = store.read(options.json)
        cells = (*skew.CHOOSING, *skew.JUDGING)
        missing = [(cell,) for cell in cells if not select(runs, **cell._asdict())]
        store.extend(options, skew.measure, missing, "{task}, {workers} workers, {own}: done")
    options.jobs = 1  # a job of two nodes takes both cores
    if "clock" in parts:
        _run_missing_heats(options)
    if "losses" in parts:
        done = list(map(Job.of, select(store.read(options.json), launcher="torchrun")))
        wanted = [job for job in clock.WHOLE if job.task in options.tasks and job not in done]
        store.extend(options, jobs.run, [(job, _cache()) for job in wanted], _JOB)
    runs = store.read(options.json)
    baselines = store.read(ROOT / "benchmarks" / "results" / "real_size.json")
    whole = select(runs, launcher="torchrun")
    print(skew.table(runs), clock.times(runs), clock.losses(whole, baselines), sep="\n\n")


def _run_missing_heats(options: Namespace) -> None:
    """A task's pace is measured anew, because processors of one name differ in speed."""
    for task in options.tasks:
        runs = store.read(options.json)
        heats = [heat for heat in clock.HEATS if not select(runs, **heat._asdict())]
        if heats := [heat for heat in heats if heat.task == task]:
            alone = jobs.run(clock.pace(task), _cache())
            store.extend(options, clock.run, [(heat, alone, _cache()) for heat in heats], _JOB)


def _cache() -> Path:
    cache = Path("runs/real_size").resolve()
    cache.mkdir(parents=True, exist_ok=True)
    return cache


if __name__ == "__main__":
    main()
