"""What `plan` predicts for the timed jobs, and what their steps took."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.common import report
from benchmarks.common.store import Run
from benchmarks.real_size.jobs import TASKS
from benchmarks.real_size.measures import Timed, step_seconds, timed
from benchmarks.real_size.races import ALONE
from benchmarks.real_size.rivals import ESTIMATED, FP16, FP32, QUANTIZED, STREAMING, Contender
from consensus_opt._auto.estimates import Cluster, choose, estimate
from consensus_opt._auto.option import Option

_ENGINES = {"horovodrun": "horovod", "deepspeed": "deepspeed", "torchrun": "torch"}
_LATENCY = 50e-6
"""The default of `plan`."""
_PLANNED = FP32, FP16, QUANTIZED, STREAMING
"""`plan` lists the first three in this order. Its option for the last has no arguments."""


class Overhead(NamedTuple):
    """What communication adds to a step, as a share of the step without a network."""

    measured: float
    predicted: float


def comparable(runs: Sequence[Run]) -> Iterator[Timed]:
    """Yield the races in which both methods take part.

    Streaming has the same steps with either kind of mean.
    """
    for race, found in timed(runs):
        streaming = found.get(STREAMING) or found.get(ESTIMATED)
        if streaming:
            yield Timed(race, found | {STREAMING: streaming})


def overheads(found: Timed) -> dict[Contender, Overhead]:
    """Return the overhead of each option that `plan` knows."""
    alone = step_seconds(found.runs[ALONE])
    by_contender = {}
    for contender in _PLANNED:
        run = found.runs.get(contender)
        if run:
            planned = _option_of(contender, _options(found, run["launcher"])).seconds
            by_contender[contender] = Overhead(step_seconds(run) / alone - 1, planned / alone - 1)
    return by_contender


def _option_of(contender: Contender, options: Sequence[Option]) -> Option:
    if contender == STREAMING:
        return next(each for each in options if each.tolerance and not each.arguments)
    return options[_PLANNED.index(contender)]


def advice(found: Timed) -> Contender:
    """Return the option that `plan` recommends for a race."""
    options = _options(found, found.race.launcher)
    best = choose(options, TASKS[found.race.task].optimizer)
    return STREAMING if best.tolerance else _PLANNED[options.index(best)]


def fastest(found: Timed) -> Contender:
    """Return the option of `plan` whose whole job took the least time."""
    return min((each for each in _PLANNED if each in found.runs), key=found.seconds)


def table(runs: Sequence[Run]) -> str:
    """Return the measured and the predicted overheads, and the fastest and the advised method."""
    rows = []
    for found in comparable(runs):
        cells = dict.fromkeys(_PLANNED, "")
        for contender, overhead in overheads(found).items():
            cells[contender] = f"{overhead.measured:.2f}; {overhead.predicted:.2f}"
        methods = f"{fastest(found).title}; {advice(found).title}"
        rows.append([found.race.title, *cells.values(), methods])
    titles = (each.title for each in _PLANNED)
    return report.markdown(["job", *titles, "fastest; recommended"], rows)


def _options(found: Timed, launcher: str) -> list[Option]:
    task = TASKS[found.race.task]
    engine = _ENGINES[launcher]
    is_sharded = engine == "deepspeed"
    cluster = Cluster(
        task.nodes, 1, found.bandwidth, _LATENCY, engine, is_sharded=is_sharded, on_cpus=True
    )
    return estimate(cluster, task.parameters, step_seconds(found.runs[ALONE]), task.optimizer)
