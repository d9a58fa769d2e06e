"""How near `auto()` comes to the fastest method that it may choose.

    python -m benchmarks.ladder --json benchmarks/results/ladder.json

It makes the runs that the file lacks. Real jobs need root, and idle cores.
"""

from collections.abc import Sequence

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.store import Run, select
from benchmarks.ladder import jobs, race, tables
from benchmarks.ladder.jobs import Job

_GPUS = "simulated", "none"
_DONE = "job {name}, GPU {gpu}: done"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    parser = store.command_line("ladder", __doc__)
    add = parser.add_argument
    add("--seed", type=int, default=jobs.SEED, help="from which the jobs are drawn")
    add("--gpus", nargs="+", choices=_GPUS, default=_GPUS, help="of the jobs to run")
    add("--only", nargs="+", metavar="JOB", help="run only the jobs of these names")
    options = store.parse(parser, arguments)
    drawn = jobs.drawn(options.seed)
    every = [*drawn, *jobs.STARTS, *jobs.FLAPPING]
    names = [job.name for job in every]
    if unknown := set(options.only or ()) - set(names):
        parser.error(f"there is no job {min(unknown)!r}; write some of {names}")
    wanted = [
        job for job in every if job.gpu in options.gpus and job.name in (options.only or names)
    ]
    simulated = [job for job in wanted if not job.is_real]
    real = [job for job in wanted if job.is_real]
    runs = store.read(options.json)
    if _missing(real, runs) and not options.kept and (reason := network.obstacle()):
        parser.error(f"{reason}; or write --gpus simulated")
    runs = store.extend(options, race.run, _missing(simulated, runs), _DONE)
    options.jobs = 1  # a real job takes both cores
    for _ in range(2):
        runs = store.extend(options, race.run, _missing(real, runs), _DONE)
    print(tables.details(drawn, runs), tables.summary(drawn, runs), sep="\n\n")


def _missing(wanted: Sequence[Job], runs: Sequence[Run]) -> list[tuple[Job]]:
    """Return the jobs without a run, and the real ones whose only run is a miss."""
    calls = []
    for job in wanted:
        found = select(runs, **job._asdict())
        if not found or (job.is_real and len(found) == 1 and tables.is_miss(job, found[0])):
            calls.append((job,))
    return calls


if __name__ == "__main__":
    main()
