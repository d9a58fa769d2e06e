"""Horovod's ResNet-50 example, timm's train.py and `trl sft`, unedited behind a slow link.

    python -m benchmarks.applications --json benchmarks/results/applications.json --kept

Without --kept it makes the runs that the file lacks. That needs root, idle cores, and the
applications; see benchmarks/README.md.
"""

import shutil
import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path

from benchmarks import network
from benchmarks.applications import measure, report
from benchmarks.applications.jobs import PLAIN, Job
from benchmarks.applications.programs import APPLICATIONS, REPEATS, STREAMING, TIMM, Application
from benchmarks.common import store

_DONE = "{application}, {method}, edited={edited}, resumed={resumed}: loss {loss} in {seconds} s"


def read_script(package: str, options: Namespace) -> str:
    """Return the text of an application's script, or exit if the user has yet to provide it."""
    if find_spec(package) is None:
        sys.exit(f"{package} is not installed; install it, or choose other --applications")
    if package == "trl":
        return distribution(package).locate_file("trl/scripts/sft.py").read_text()
    path: Path | None = getattr(options, package)
    if path is None or not path.is_file():
        sys.exit(f"--{package} is {path}, which is no file; give the path of {package}'s script")
    return path.read_text()


def write_inputs(application: Application, options: Namespace) -> None:
    """Write the inputs of an application, unless its stored runs have left them."""
    script = read_script(application.package, options)
    folder = options.folder / application.name / "inputs"
    if folder.exists() and store.select(store.read(options.json), application=application.name):
        return
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "unedited.py").write_text(script)
    (folder / "edited.py").write_text(application.edit(script))
    application.write_inputs(folder)


def run_missing_jobs(applications: Sequence[Application], options: Namespace) -> list[Job]:
    """Run the timed jobs alone, and then the others together; return those that still lack runs."""

    def stored(job: Job) -> list[store.Run]:
        return store.select(store.read(options.json), **job.key)

    alone = Namespace(json=options.json, kept=False)
    wanted, calls = [], []
    for application in applications:
        plain = Job(application, options.folder, PLAIN)
        wanted.append(plain)
        if not stored(plain):
            store.extend(alone, measure.attempt, [(measure.plain, plain, options.link)], _DONE)
        if not stored(plain):
            continue
        bandwidth = stored(plain)[0]["bandwidth"]
        for method in application.methods:
            whole = replace(plain, method=method)
            jobs = [whole, replace(whole, resumed=True)] if application.can_resume else [whole]
            wanted += jobs
            if method == STREAMING and application.turn and not stored(whole):
                store.extend(alone, measure.attempt, [(measure.in_turns, whole, bandwidth)], _DONE)
                if not stored(whole):
                    continue
            calls.append((measure.untimed, [job for job in jobs if not stored(job)], bandwidth))
    for application in REPEATS if TIMM in applications else ():
        write_inputs(application, options)
        jobs = [Job(application, options.folder, STREAMING, edited) for edited in (False, True)]
        wanted += jobs
        calls.append((measure.untimed, [job for job in jobs if not stored(job)], measure.NO_LIMIT))
    calls.sort(key=lambda call: len(call[1]), reverse=True)  # the longest ones start first
    store.extend(options, measure.attempt, calls, _DONE)
    return [job for job in wanted if not stored(job)]


def main() -> None:
    names = [application.name for application in APPLICATIONS]
    parser = store.command_line("applications", __doc__, jobs=False)
    add = parser.add_argument
    add("--horovod", type=Path, help="the path of Horovod's pytorch_imagenet_resnet50.py")
    add("--timm", type=Path, help="the path of timm's train.py")
    add("--applications", nargs="+", choices=names, default=names, help="to run")
    add("--link", type=store.positive_int, default=10, help="steps that an all-reduce takes")
    add("--jobs", type=store.positive_int, default=6, help="untimed jobs at a time")
    add("--folder", type=Path, default=Path("runs/applications"), help="for logs and checkpoints")
    options = store.parse(parser)
    options.folder = options.folder.resolve()
    missing = []
    if not options.kept:
        obstacle = network.obstacle()
        if obstacle:
            sys.exit(obstacle)
        chosen = [each for each in APPLICATIONS if each.name in options.applications]
        for application in chosen:
            write_inputs(application, options)
        missing = run_missing_jobs(chosen, options)
    runs = store.read(options.json)
    print(*report.tables(runs), report.seeds(runs), sep="\n\n")
    if missing:
        sys.exit("These jobs have no run:\n" + "\n".join(str(job.folder) for job in missing))


if __name__ == "__main__":
    main()
