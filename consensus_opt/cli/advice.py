"""What ``plan`` prints: the estimates, one recommendation, and its code."""

from __future__ import annotations

from collections.abc import Iterator
from textwrap import fill, indent

from consensus_opt.cli import estimates
from consensus_opt.cli.estimates import BASELINES, STEPS, STREAMING, Cluster, Option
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
    best, seconds = estimates.choose(found), cluster.all_reduce(4 * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code, notes = "" if best is found[0] else _FP16.get(cluster.engine, ""), []
    if best.name == STREAMING:
        code = _streaming_code(cluster)
        notes = [_setup(cluster), *_limits(cluster, params, step, best, int8=found[-1])]
    filled = (fill(note, 80, break_on_hyphens=False) for note in (*notes, _source(cluster.nodes)))
    parts = cost, _table(found), _verdict(found[0], best), indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _verdict(baseline: Option, best: Option) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that was measured saves a tenth of its time."
    action = f"Use {STREAMING}" if best.name == STREAMING else f"{stay}, and send gradients in fp16"
    return f"{action}: the same loss in about {best.time / baseline.time:.0%} of the time."


def _table(found: list[Option]) -> str:
    rows = [("estimates", "a step", "steps to the same loss", "time")]
    for option in found:
        steps = f"{'assumed ' * (option.name == estimates.INT8)}{option.steps:.0%}"
        time = option.time / found[0].time
        rows += [(option.name, scaled(option.seconds, "s"), steps, f"{time:.0%}")]
    width = max(len(option.name) for option in found)
    return "\n".join(f"{a:<{width}}{b:>10}{c:>24}{d:>7}" for a, b, c, d in rows)


def _streaming_code(cluster: Cluster) -> str:
    if cluster.engine == "deepspeed":
        return '"consensus": {"method": "streaming", "replica_size": "node"}'
    options = "model=model" + ', replica_size="node"' * (cluster.gpus > 1)
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            "from consensus_opt import streaming\n"
            "optimizer = hvd.DistributedOptimizer(\n"
            f"    optimizer, model.named_parameters(), method={STREAMING}, {options}\n)"
        )
    return (
        "from consensus_opt import ConsensusOptimizer, streaming\n"
        f"optimizer = ConsensusOptimizer(optimizer, {STREAMING}, {options})"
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


def _limits(
    cluster: Cluster, params: int, step: float, best: Option, int8: Option
) -> Iterator[str]:
    """Say where the round is not hidden."""
    held_up = step + cluster.held_up(STREAMING, params) + estimates.OVERHEAD * step
    if held_up > 1.05 * best.seconds:
        yield (
            "With more than two nodes, other NCCL calls wait for the first half of a round. If "
            "your step begins with one (FSDP, ZeRO-3, SyncBatchNorm), it takes "
            f"{scaled(held_up, 's')}."
        )
    if cluster.round(STREAMING, params) > step:
        yield f"A round takes {scaled(cluster.round(STREAMING, params), 's')}, more than a step."
    if int8.time < estimates.WORTH_IT * best.time:
        yield (
            "int8 is not recommended because its cost in loss was not measured. It also takes 3.8 "
            "copies of the model in place of 1.1, and is many messages, behind which other NCCL "
            "calls wait."
        )


def _source(workers: int) -> str:
    beyond = f", extrapolated to {workers}" if workers > min(STEPS) else ""
    beyond += f" (a guess: no run had more than {max(STEPS)})" * (workers > max(STEPS))
    return (
        f"The step counts come from our worst benchmark ({min(STEPS)} workers, small models; "
        f"docs/speed.md){beyond}. Compare the loss of your own model in a short run."
    )
