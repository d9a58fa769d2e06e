"""What ``plan`` prints: the estimates, and the code for the best option."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from textwrap import fill, indent

from consensus_opt.cli.estimates import DDP, FP16, STEPS, Cluster, Option, choose, estimate
from consensus_opt.cli.units import scaled

ONE_NODE = "Stay with DDP: all ranks are on one node, so no gradient crosses a network."
_FP16 = {
    "torch": "from torch.distributed.algorithms.ddp_comm_hooks import default_hooks\n"
    "model.register_comm_hook(None, default_hooks.fp16_compress_hook)",
    "deepspeed": '"communication_data_type": "fp16"',
    "horovod": "optimizer = hvd.DistributedOptimizer(\n"
    "    optimizer, model.named_parameters(), compression=hvd.Compression.fp16\n)",
}


def advise(cluster: Cluster, params: int, step: float) -> str:
    """Compare the training options on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return ONE_NODE
    found = estimate(cluster, params, step)
    best, seconds = choose(found), cluster.all_reduce(4 * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    notes = (fill(note, 80) for note in _notes(cluster, best, step))
    parts = cost, _table(found), verdict(found), indent(_code(cluster, best), "    "), *notes
    return "\n\n".join(filter(None, parts))


def verdict(found: list[Option]) -> str:
    """Name the best option in a sentence."""
    best = choose(found)
    if best.name == DDP:
        return "Stay with DDP: nothing else saves a tenth of its time."
    action = (
        "Stay with DDP, and send gradients in fp16" if best.name == FP16 else f"Use {best.name}"
    )
    return f"{action}: DDP's loss in about {best.time / found[0].time:.0%} of the time."


def _table(found: list[Option]) -> str:
    rows = [("estimates", "a step", "steps to DDP's loss", "time")]
    for option in found:
        time = option.time / found[0].time
        rows += [(option.name, scaled(option.seconds, "s"), f"{option.steps:.0%}", f"{time:.0%}")]
    return "\n".join("{:<27}{:>9}{:>22}{:>7}".format(*row) for row in rows)


def _code(cluster: Cluster, best: Option) -> str:
    if best.name in (DDP, FP16):
        return _FP16.get(cluster.engine, _FP16["torch"]) if best.name == FP16 else ""
    if cluster.engine == "deepspeed":
        options = dict(re.findall(r'(\w+)="(\w+)"', best.name))
        block = {"method": "streaming", **options, "replica_size": cluster.replica_size}
        return f'"consensus": {json.dumps(block)}'
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            "from consensus_opt import streaming\n"
            f"optimizer = hvd.DistributedOptimizer(optimizer, method={best.name}, model=model)"
        )
    size = f", replica_size={cluster.replica_size}" if cluster.replica_size > 1 else ""
    return (
        "from consensus_opt import ConsensusOptimizer, streaming\n"
        f"optimizer = ConsensusOptimizer(optimizer, {best.name}, model=model{size})"
    )


def _notes(cluster: Cluster, best: Option, step: float) -> Iterator[str]:
    if best.name not in (DDP, FP16):
        if cluster.engine == "deepspeed":
            yield "Add that to the JSON, and import consensus_opt in the script."
        if cluster.replica_size > 1:
            keep = "Keep the model in DDP. " if cluster.engine == "torch" else ""
            yield f"{keep}Set NCCL_LAUNCH_ORDER_IMPLICIT=1, or NCCL may hang."
        if "int8" in best.name:
            yield "For int8, step count and compute time are assumed to be those of streaming()."
        if best.seconds > 2 * step:
            yield (
                "The link still takes most of the time. A longer period=, diloco() or DDP's "
                "PowerSGD hook send less, at a cost in loss that you have to measure."
            )
    if cluster.replica_size < cluster.gpus:
        yield "Each GPU is a worker here. With --engine torch a node is one, which sends less."
    beyond = f", extrapolated to {cluster.workers}" if cluster.workers > min(STEPS) else ""
    beyond += f" (a guess: no run had more than {max(STEPS)})" * (cluster.workers > max(STEPS))
    yield (
        f"The step counts come from our worst benchmark ({min(STEPS)} workers, small models; "
        f"docs/speed.md){beyond}. Compare the loss of your own model in a short run."
    )
