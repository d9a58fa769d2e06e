"""`auto`, started as in the README, races against tuned rivals behind slow links.

    python -m benchmarks.race --json benchmarks/results/race.json --kept

Without --kept it first makes the runs that the file lacks. That needs root, and `make test` once
for torchft. All runs of one seed take about three hours on two slow cores, which have to be idle.
"""

import sys
from argparse import Namespace
from pathlib import Path

from benchmarks import network
from benchmarks.common import store
from benchmarks.race import jobs, report, tuning
from benchmarks.race.courses import COURSES, Course

_DONE = "{method} on {nodes} nodes, link {link}, seed {seed}: loss {loss} after {seconds} s"


def run_missing_jobs(options: Namespace) -> None:
    """Run the jobs that the JSON file lacks, and add each result to it at once."""
    if obstacle := network.obstacle():
        sys.exit(obstacle)
    baselines = [tuning.ddp(course.nodes, seed) for seed in options.seeds for course in COURSES]
    for job in *tuning.TRIALS, *baselines:
        if not job.run_in(store.read(options.json)):
            store.extend(options, jobs.run, [(job,)], _DONE)
    for seed in options.seeds:
        for course in COURSES:
            _run_course(options, course, seed)


def _run_course(options: Namespace, course: Course, seed: int) -> None:
    """Time a job without a network first, so that a race may go on on another computer."""
    runs = store.read(options.json)
    wanted = [course.job(method, seed, runs) for method in course.methods(runs)]
    if missing := [job for job in wanted if not job.run_in(runs)]:
        alone = jobs.run(course.job_alone)
        step_alone = round(alone["seconds"] / alone["steps"], 4)
        store.extend(options, jobs.run, [(job, step_alone) for job in missing], _DONE)


def main() -> None:
    parser = store.command_line("race", __doc__, jobs=False)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the timed jobs")
    parser.add_argument("--figure", type=Path, default=Path("runs/race.png"), help="to draw")
    options = store.parse(parser)
    if tuning.SEED in options.seeds:
        parser.error(f"the rivals were tuned on seed {tuning.SEED}; write another, as in --seeds 0")
    if not options.kept:
        run_missing_jobs(options)
    runs = store.read(options.json)
    print(report.trials(runs), report.jobs(runs), report.headline(runs), sep="\n\n")
    report.draw(options.figure, runs)


if __name__ == "__main__":
    main()
