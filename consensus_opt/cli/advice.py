"""What ``plan`` prints: the estimates, one recommendation, and its code."""

from __future__ import annotations

from textwrap import fill, indent

from consensus_opt.cli import estimates
from consensus_opt.cli.estimates import ADAM, BASELINES, RECIPE, SGD, Cluster, Option
from consensus_opt.cli.units import scaled

_FP16 = {
    "torch": "from torch.distributed.algorithms.ddp_comm_hooks import default_hooks\n"
    "model.register_comm_hook(None, default_hooks.fp16_compress_hook)",
    "deepspeed": '"communication_data_type": "fp16"',
    "horovod": "optimizer = hvd.DistributedOptimizer(\n"
    "    optimizer, model.named_parameters(), compression=hvd.Compression.fp16\n)",
}
_SCRIPT_CHANGES = {
    "torch": "Keep the model in DDP.",
    "deepspeed": "Add that to the JSON, and import consensus_opt in the script.",
    "horovod": "Leave out compression=.",
    "mpi": "Remove your own all-reduce of gradients.",
}


def one_node(engine: str) -> str:
    """Return the advice for a job without a network."""
    return f"Stay with {BASELINES[engine]}: all ranks are on one node, with no network between."


def advise(cluster: Cluster, params: int, step: float) -> str:
    """Compare the training options on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return one_node(cluster.engine)
    found = estimates.estimate(cluster, params, step)
    best = estimates.choose(found, ADAM)
    seconds = cluster.all_reduce(4 * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code = "" if best is found[0] else _FP16.get(cluster.engine, "")
    notes = []
    if best.name == ADAM:
        code = _streaming_code(cluster)
        notes = [_for_sgd(found), _setup(cluster)]
    notes.append(_source(cluster, params, step))
    filled = (fill(note, 80, break_on_hyphens=False) for note in notes)
    parts = cost, _table(found), _verdict(found[0], best), indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _verdict(baseline: Option, best: Option) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that was measured saves a tenth of its time."
    action = f"Use {RECIPE}" if best.name == ADAM else f"{stay}, and send gradients in fp16"
    return f"{action}: the same loss in about {best.time / baseline.time:.0%} of the time."


def _for_sgd(found: list[Option]) -> str:
    text = "That is for Adam. With SGD steps may wait"
    best = estimates.choose(found, SGD)
    if best.name == SGD:
        return f"{text}: expect {best.time / found[0].time:.0%} of the time."
    return f"{text}, and the choice is: {best.name}."


def _table(found: list[Option]) -> str:
    rows = [("estimates", "a step", "steps to the same loss", "time")]
    for option in found:
        time = option.time / found[0].time
        rows += [(option.name, scaled(option.seconds, "s"), f"{option.steps:.0%}", f"{time:.0%}")]
    width = max(len(option.name) for option in found)
    return "\n".join(f"{a:<{width}}{b:>10}{c:>24}{d:>7}" for a, b, c, d in rows)


def _streaming_code(cluster: Cluster) -> str:
    """Return the code, with each statement on one line: programs pick the lines out."""
    if cluster.engine == "deepspeed":
        return '"consensus": {"method": "controlled_streaming", "replica_size": "node"}'
    options = "model=model" + ', replica_size="node"' * (cluster.gpus > 1)
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            "from consensus_opt import controlled_streaming\n"
            f"optimizer = hvd.DistributedOptimizer(optimizer, method={RECIPE}, {options})"
        )
    return (
        "from consensus_opt import ConsensusOptimizer, controlled_streaming\n"
        f"optimizer = ConsensusOptimizer(optimizer, {RECIPE}, {options})"
    )


def _setup(cluster: Cluster) -> str:
    text = _SCRIPT_CHANGES[cluster.engine]
    if cluster.gpus == 1:
        return text
    text += f" Each node is one worker, as with replica_size={cluster.gpus}."
    if cluster.uses_nccl:
        return (
            f"{text} Set NCCL_LAUNCH_ORDER_IMPLICIT=1, or NCCL may hang. That needs NCCL 2.26, and "
            "the overlap needs CUDA 12.3."
        )
    return (
        f"{text} Its GPUs average their gradients after the backward pass, without overlap; that "
        "time is not counted here."
    )


def _source(cluster: Cluster, params: int, step: float) -> str:
    text = (
        f"The step counts and bytes come from our worst benchmark ({cluster.measured_as} workers, "
        "small models). docs/speed.md has the measurements, also of other libraries."
    )
    if cluster.nodes > max(estimates.WORKERS):
        text += f" For {cluster.nodes} they are a guess: no run had more."
    if cluster.link(params, step) > estimates.SLOWEST_LINK:
        text += " No run had a link as slow as yours."
    return f"{text} Compare the loss of your own model in a short run."
