"""Times whole trainings between network namespaces with throttled links; needs root."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product

import torch.distributed as dist

from benchmarks import network
from benchmarks.common.measuring import be_a_rank, command_line
from benchmarks.common.store import Run
from benchmarks.race.contenders import CONTENDERS, DDP, PACED, size_in_bytes
from benchmarks.race.steps import SEEDS, Race, configured
from benchmarks.race.training import step_seconds, train

LINKS = (2, 10)
"""An all-reduce of the fp32 gradients between two nodes takes so many steps."""
DRAWN = {"task": "gpt", "nodes": 2, "link": 10}
"""The race whose curves the README shows."""
LOOKS = 8
_UNTHROTTLED = 1e9
_TIMEOUT = 3600


def missing(races: Sequence[Race], links: Sequence[int]) -> Iterator[tuple]:
    """Yield the arguments of `measure` for what has not been timed."""
    for race, link in product(races, links):
        if not race.timing(DDP, link):
            yield race, link, CONTENDERS
        if (race.nodes, link) == (2, 10) and not race.timing(PACED, link):
            yield race, link, [PACED]


def measure(race: Race, link: int, names: Sequence[str]) -> list[Run]:
    """Time those that reach DDP's loss, one after the other in the same processes."""
    lengths = {name: race.length(name) for name in names}
    wanted = [race.settings(name, each, SEEDS[0], link) for name, each in lengths.items() if each]
    return network.among(race.nodes, _UNTHROTTLED, __name__, [json.dumps(wanted)], _TIMEOUT)


def time_all(wanted: Sequence[Run]) -> list[Run]:
    """Fit the links to this computer's step, and train; a collective call."""
    task = configured(wanted[0])
    step = step_seconds(task)
    if dist.get_rank() == 0:
        own = subprocess.check_output(["ip", "netns", "identify"], text=True)
        nodes = [f"{own.rpartition('-')[0]}-{rank}" for rank in range(dist.get_world_size())]
        bandwidth = network.bandwidth_for(size_in_bytes(task.model()), wanted[0]["link"] * step)
        network.set_bandwidth(nodes, bandwidth)
    looks = LOOKS if DRAWN.items() <= wanted[0].items() else 1
    return [
        {**run, "step": step, **train(run["name"], configured(run), run["seed"], looks)}
        for run in wanted
    ]


if __name__ == "__main__":
    parser = command_line("race.timing", "One rank of `python -m benchmarks.race`.")
    parser.add_argument("wanted", type=json.loads)
    options = parser.parse_args()
    be_a_rank(options.rank_of, partial(time_all, options.wanted), _TIMEOUT)
