"""The loss of low-rank messages and of signs at equal bytes. See docs/results.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

from collections.abc import Sequence
from statistics import fmean

from benchmarks.common import cifar, report, store
from benchmarks.common.store import Run, select
from benchmarks.low_rank.runs import DDP, GPT, LOW_RANK, ROWS, SEEDS, Row, train
from benchmarks.quality.tasks import TASKS

_LINE = "{task}, {workers} workers, {message}, {settings}, seed {seed}: loss {loss}"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    tasks = list(dict.fromkeys(row.task for row in ROWS))
    parser = store.command_line("low_rank", __doc__)
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks, help="what runs")
    options = store.parse(parser, arguments)
    images = [task for task in options.tasks if task != GPT and TASKS[task].needs_cifar]
    if not options.kept and images and (reason := cifar.obstacle()):
        parser.error(f"{reason}; or leave {', '.join(images)} out of --tasks")
    runs = store.read(options.json)
    wanted = ((row, seed) for seed in SEEDS for row in ROWS if row.task in options.tasks)
    calls = [(row, seed) for row, seed in wanted if not select(runs, **row._asdict(), seed=seed)]
    runs = store.extend(options, train, calls, _LINE)
    print(table(runs))


def table(runs: Sequence[Run]) -> str:
    """Return the bytes of each row that has runs, and each seed's loss minus DDP's."""
    rows = []
    for row in ROWS:
        if row.message != DDP and (own := select(runs, **row._asdict())):
            share = f"1/{1 / fmean(run['bytes'] for run in own):.0f}"
            gaps = ", ".join(filter(None, (_gap(runs, row, seed) for seed in SEEDS)))
            settings = ", ".join(f"`{name}={value}`" for name, value in row.settings.items())
            message = "low rank" if row.message == LOW_RANK else "signs"
            rows.append([f"`{row.task}`", str(row.workers), message, settings, share, gaps])
    headings = "task", "workers", "message", "arguments", "share of DDP's bytes", "loss minus DDP's"
    return report.markdown(headings, rows)


def _gap(runs: Sequence[Run], row: Row, seed: int) -> str:
    own = select(runs, **row._asdict(), seed=seed)
    of_ddp = select(runs, task=row.task, message=DDP, seed=seed)
    if not (own and of_ddp):
        return ""
    return "diverges" if own[0]["loss"] is None else f"{own[0]['loss'] - of_ddp[0]['loss']:+.3f}"


if __name__ == "__main__":
    main()
