"""ResNet-50, ViT-B/16 and a GPT from scratch: their losses, and whole jobs by the clock.

    python -m benchmarks.real_size --json benchmarks/results/real_size.json --kept

Without --kept it makes the runs that the file lacks, which needs root, `make engines` and the
Hugging Face Hub. All of them take many hours on two cores; timed jobs need idle ones.
"""

import sys
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from benchmarks import network
from benchmarks.common import store
from benchmarks.nodes.launch import LAUNCHERS, shell
from benchmarks.real_size import far_races, far_report, jobs, races, report, studies

_WEIGHTS = (
    "hf download timm/resnet50.tv_in1k model.safetensors\n"
    "hf download google/vit-base-patch16-224 config.json model.safetensors"
)
_METHODS = sorted({"auto", *(job.method for part in studies.PARTS.values() for job in part)})
_DONE = "{task} under {launcher}, {method} {flags}, seed {seed}, {mbit} Mbit/s: done"


def run_missing_jobs(options: Namespace) -> None:
    """Run the selected jobs that the JSON file lacks, and add their results to it."""
    obstacle = network.obstacle()
    if obstacle:
        sys.exit(obstacle)
    if any(jobs.TASKS[task].recipe for task in options.tasks):
        shell(_WEIGHTS).checked()
    cache = Path("runs/real_size").resolve()
    cache.mkdir(parents=True, exist_ok=True)
    for part in options.parts:
        if part == studies.CLOCK:
            for race in races.RACES:
                _run_missing_heats(options, race, cache)
        if part == studies.FAR_CLOCK:
            for course in far_races.COURSES:
                if course.task in options.tasks:
                    _run_course(options, course, cache)
        _run_missing(options, studies.PARTS[part], cache)


def _run_missing(options: Namespace, wanted: Sequence[jobs.Job], cache: Path) -> None:
    for job in wanted:
        is_wanted = (
            _is_wanted(options, job) and ("auto" if job.prefix else job.method) in options.methods
        )
        if is_wanted and not studies.run_of(job, store.read(options.json)):
            store.extend(options, jobs.run, [(job, cache)], _DONE)


def _run_missing_heats(options: Namespace, race: races.Race, cache: Path) -> None:
    if _is_wanted(options, race):
        heats = race.missing_heats(store.read(options.json), jobs.processor())
        store.extend(options, race.run, [(heat, cache) for heat in heats], _DONE)


def _run_course(options: Namespace, course: far_races.Course, cache: Path) -> None:
    runs = store.read(options.json)
    if not course.contenders(runs):
        sys.exit(f"the task {course.task} lacks trials; run --parts {studies.FAR_TUNING} first")
    finished = [each.contender for each in far_report.results(runs, course)]
    if len(finished) == len(course.contenders(runs)):
        return
    own = store.select(runs, processor=jobs.processor())
    missing = [job for job in course.jobs_alone if not studies.exact_run_of(job, own)]
    runs = store.extend(options, jobs.run, [(job, cache) for job in missing], _DONE)
    _run_missing(options, course.race(runs, jobs.processor()).jobs(without=finished), cache)


def _is_wanted(options: Namespace, job: jobs.Job | races.Race) -> bool:
    has_launcher = options.launchers is None or job.launcher in options.launchers
    return job.task in options.tasks and has_launcher


def main() -> None:
    parser = store.command_line("real_size", __doc__, jobs=False)
    add = parser.add_argument
    add("--parts", nargs="+", choices=studies.PARTS, default=list(studies.PARTS), help="to run")
    add("--tasks", nargs="+", choices=jobs.TASKS, default=list(jobs.TASKS), help="to run")
    add("--launchers", nargs="+", choices=LAUNCHERS, help="to run; all by default")
    add(
        "--methods",
        nargs="+",
        choices=_METHODS,
        default=_METHODS,
        help="to run, unless they take turns",
    )
    add("--figure", type=Path, default=Path("runs/real_size.png"), help="minutes over links")
    options = store.parse(parser)
    if not options.kept:
        run_missing_jobs(options)
    runs = store.read(options.json)
    print(*report.tables(runs), sep="\n\n")
    far_report.draw(options.figure, runs)


if __name__ == "__main__":
    main()
