"""ResNet-50, ViT-B/16 and a GPT from scratch: their losses, and whole jobs by the clock.

    python -m benchmarks.real_size --json benchmarks/results/real_size.json --kept

Without --kept it makes the runs that the file lacks, which needs root, `make engines` and the
Hugging Face Hub. All of them take many hours on two cores; timed jobs need idle ones.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from pathlib import Path

from benchmarks import network
from benchmarks.common import store
from benchmarks.nodes.launch import LAUNCHERS, shell
from benchmarks.real_size import jobs, races, report, rivals_report, studies

_WEIGHTS = (
    "hf download timm/resnet50.tv_in1k model.safetensors\n"
    "hf download google/vit-base-patch16-224 config.json model.safetensors"
)
_RACES = "races"
_PARTS = [_RACES, *studies.PARTS]
"""The races come first, because other parts use their losses."""
_DONE = "{task} under {launcher}, {method} {flags}, seed {seed}, {mbit} Mbit/s: {seconds:.0f} s"


def run_missing_jobs(options: Namespace) -> None:
    """Run the selected jobs that the JSON file lacks, and add their results to it."""
    obstacle = network.obstacle()
    if obstacle:
        sys.exit(obstacle)
    if any(jobs.TASKS[task].recipe for task in options.tasks):
        shell(_WEIGHTS).checked()
    cache = Path("runs/real_size").resolve()
    cache.mkdir(parents=True, exist_ok=True)
    launchers = [*(options.launchers or LAUNCHERS), "python"]  # it starts jobs without a network
    for part in options.parts:
        if part == _RACES:
            _run_missing_races(options, cache)
            continue
        for job in studies.PARTS[part]():
            is_wanted = job.task in options.tasks and job.launcher in launchers
            if is_wanted and studies.is_missing(job, store.read(options.json), jobs.processor()):
                store.extend(options, jobs.run, [(job, cache)], _DONE)


def _run_missing_races(options: Namespace, cache: Path) -> None:
    for race in races.RACES:
        is_wanted = race.task in options.tasks and "torchrun" in (options.launchers or LAUNCHERS)
        if is_wanted and not race.runs_in(store.read(options.json)):
            store.extend(options, race.run, [(cache,)], _DONE)


def main() -> None:
    parser = store.command_line("real_size", __doc__, jobs=False)
    add = parser.add_argument
    add("--parts", nargs="+", choices=_PARTS, default=_PARTS, help="to run")
    add("--tasks", nargs="+", choices=jobs.TASKS, default=list(jobs.TASKS), help="to run")
    add("--launchers", nargs="+", choices=LAUNCHERS, help="to run; all by default")
    add("--figure", type=Path, default=Path("runs/real_size.png"), help="accuracy over minutes")
    options = store.parse(parser)
    if not options.kept:
        run_missing_jobs(options)
    runs = store.read(options.json)
    print(*rivals_report.tables(runs), *report.tables(runs), sep="\n\n")
    report.draw(options.figure, runs)
    rivals_report.draw(options.figure.with_stem(f"{options.figure.stem}_rivals"), runs)


if __name__ == "__main__":
    main()
