"""What an elastic job costs while nothing fails: time and memory, on two nodes."""

import os
import time
from itertools import islice
from statistics import median, quantiles
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.elastic.faults import resources
from benchmarks.elastic.nodes import Node, Site
from benchmarks.elastic.training import PERIOD, Training, init_process_group
from consensus_opt import ConsensusOptimizer, Method
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic.store import Settings

_TURNS, _BATCH = 80, 16
_LAYERS, _WIDTH = 16, 2048


def seconds(namespaces: list[str], method: Method) -> dict[str, Any]:
    """Time a few steps of each kind of job in turn, in the same processes; return medians."""
    with Site(namespaces) as site:
        site.start_store(2, Settings().silence)
        for place in range(2):
            site.start(_take_turns, method, place=place)
        site.finish(600)
        turns = [event["seconds"] for event in site.events("turn")]
    low, middle, high = quantiles(elastic / ordinary for elastic, ordinary in turns)
    return {
        "ordinary step": median(ordinary for _, ordinary in turns) / PERIOD,
        "time": middle,
        "quartiles of time": [low, high],
    }


def _take_turns(node: Node, method: Method) -> None:
    steps = _TURNS * PERIOD
    elastic = Training(steps, node.number, method, _BATCH)
    del os.environ[STORE]
    init_process_group(node, 2)
    both = elastic, Training(steps, node.number, method, _BATCH)
    loops = {each: each.optimizer.steps(steps, each.scheduler) for each in both}
    for turn in range(_TURNS):
        found = {}
        for training in reversed(both) if turn % 2 else both:
            dist.barrier()
            begun = time.perf_counter()
            for _ in islice(loops[training], PERIOD):
                training.step()
            training.optimizer.connect()  # waits for a round in the background
            found[training] = time.perf_counter() - begun
        node.say("turn", seconds=[found[each] for each in both])
    dist.barrier()


def copies(namespaces: list[str], method: Method) -> float:
    """Return how much higher the peak of memory is, in copies of a model of 256 MB."""
    peaks = []
    for is_elastic in (True, False):
        with Site(namespaces) as site:
            if is_elastic:
                site.start_store(2, Settings().silence)
            for place in range(2):
                site.start(_fill_memory, method, place=place)
            site.finish(600)
            peaks.append(max(event["peak"] for event in site.events("end")))
    return (peaks[0] - peaks[1]) / (_LAYERS * _WIDTH**2 * 4 / 2**20)


def _fill_memory(node: Node, method: Method) -> None:
    if STORE not in os.environ:
        init_process_group(node, 2)
    model = nn.ParameterList(torch.zeros(_WIDTH, _WIDTH) for _ in range(_LAYERS))
    for parameter in model:
        parameter.grad = torch.full_like(parameter, node.number)
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), method, model=model)
    for _ in optimizer.steps(2 * PERIOD):
        optimizer.step()
    optimizer.mean_of(0)
    node.say("end", **resources())
