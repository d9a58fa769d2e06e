"""One of three nodes is three times slower: the time to the same loss, with and without waiting.

A schedule needs its length, so each length is a training of its own. The trainings take turns in
the same processes, and a busy host slows them all equally.
"""

import time
from collections import Counter
from typing import Any, NamedTuple

import torch.distributed as dist

from benchmarks.elastic.nodes import Node, Site
from benchmarks.elastic.training import Training, init_process_group
from consensus_opt.integrations.torch_distributed import TorchTransport


class Run(NamedTuple):
    """A training on the first so many nodes."""

    name: str
    nodes: int
    length: int


RUNS = (
    Run("waiting", 3, 1200),
    Run("by time", 3, 1200),
    Run("by time", 3, 1500),
    Run("without it", 2, 1500),
)
SECONDS = (0.04, 0.04, 0.12)
"""Of each node's gradients."""
_TURNS = 25


def measure(namespaces: list[str]) -> list[dict[str, Any]]:
    """Return the steps that each node took, the seconds and the loss of each run."""
    with Site(namespaces) as site:
        for place in range(len(SECONDS)):
            site.start(_take_turns, place=place)
        site.finish(3600)
        ends = sorted(site.events("end"), key=lambda event: event["node"])
        return [
            run._asdict()
            | {
                "steps": [end["steps"][k] for end in ends[: run.nodes]],
                "seconds": ends[0]["seconds"][k],
                "loss": site.events("loss")[k]["loss"],
            }
            for k, run in enumerate(RUNS)
        ]


def _take_turns(node: Node) -> None:
    init_process_group(node, len(SECONDS))
    trainings, loops, steps, seconds = {}, {}, Counter(), Counter()
    for run in RUNS:
        group = dist.new_group(range(run.nodes))
        if node.number < run.nodes:
            own = Training(run.length, node.number, transport=TorchTransport(group))
            trainings[run], by_time = own, run.name == "by time"
            loops[run] = own.optimizer.steps(run.length, own.scheduler, by_time=by_time)
    for turn in range(1, _TURNS + 1):
        for run in RUNS:
            dist.barrier()
            begun = time.monotonic()
            while run in loops and trainings[run].optimizer.clock < run.length * turn // _TURNS:
                next(loops[run])
                trainings[run].step(SECONDS[node.number])
                steps[run] += 1
            seconds[run] += time.monotonic() - begun
    node.say("end", steps=[steps[run] for run in RUNS], seconds=[seconds[run] for run in RUNS])
    for training in trainings.values():
        training.report_loss(node)
    dist.barrier()
