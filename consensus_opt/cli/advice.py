"""What ``plan`` prints: a bound on each method's step, one recommendation, and its code."""

import json
import math
import shlex
from textwrap import fill, indent
from typing import NamedTuple

from consensus_opt.autotune import ladder, optimizers, wording
from consensus_opt.autotune.ladder import BACKWARD, FP32_BYTES, SIGN_BYTES, Job, Rung
from consensus_opt.cli.cluster import Cluster
from consensus_opt.cli.units import scaled
from consensus_opt.methods.auto import MAX_GAP

_FP16 = {
    "torch": "from torch.distributed.algorithms.ddp_comm_hooks import default_hooks\n"
    "model.register_comm_hook(None, default_hooks.fp16_compress_hook)",
    "fsdp": "from torch.distributed.fsdp import MixedPrecisionPolicy\n"
    "policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)  # fp16 would need a scaler\n"
    "fully_shard(model, mesh=mesh, mp_policy=policy)",
    "deepspeed": '"communication_data_type": "fp16"',
    "horovod": "optimizer = hvd.DistributedOptimizer(\n"
    "    optimizer, model.named_parameters(), compression=hvd.Compression.fp16\n)",
}
_SCRIPT_CHANGES = {
    "fsdp": 'Make a mesh with the dimensions ("replica", "shard"), in which each node is a '
    'replica, and give only mesh["shard"] to fully_shard.',
    "torch": "Keep the model in DDP, without a communication hook.",
    "deepspeed": "Add that to the JSON, and import consensus_opt in the script.",
    "horovod": "Leave out compression=.",
    "mpi": "Remove your own all-reduce of gradients.",
}
_WORTH_IT = 0.9
"""A change of the script is advised only if a step may then take less than this fraction."""
_BOUNDS = (
    "These are bounds, and no predictions: the bytes divided by the bandwidth, as if they "
    "overlapped with all computation that allows it, and as if compressing them took no time. They "
    "count one exchange in each step. TCP may not fill a long link, which consensus-opt check "
    "measures. With --method auto, or auto(), a job tries these methods, "
    "and keeps the fastest. Compare the loss of your own model in a short run."
)


class Row(NamedTuple):
    """A way to train: a step's bytes, their seconds on the link, and the least that it takes."""

    name: str
    size: float
    sending: float
    bound: float
    rung: Rung | None = None  # the baseline has none


def one_node(cluster: Cluster) -> str:
    """Return the advice for a job without a network."""
    name = "FSDP" if _library(cluster) == "fsdp" else cluster.baseline_name
    return f"Stay with {name}: all ranks are on one node, with no network between."


def kind_of(optimizer: str) -> str:
    """Return the measured optimizer nearest to this name; raise ``ValueError`` if there is none."""
    if (kind := optimizers.KINDS.get(optimizer.lower())) is None:
        raise ValueError(
            f"--optimizer is {optimizer!r}, which is not known; write adam for Adam and its "
            "relatives, sgd for SGD with or without momentum, or muon for any other optimizer that "
            "normalizes its updates"
        )
    return kind


def advise(cluster: Cluster, params: int, step: float, optimizer: str | None = None) -> str:
    """Compare the ways to train on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return one_node(cluster)
    name = (optimizer or "adam").lower()
    job = Job(params, cluster.nodes, kind_of(name), optimizers.risk_by_name(name, cluster.nodes))
    refusal = _refusal(cluster, name)
    rungs = [rung for rung in ladder.rungs(job)[1:] if rung.streams or not refusal]
    if job.sends(SIGN_BYTES) / cluster.link.bandwidth <= step:  # no budget is needed
        rungs = [rung for rung in rungs if not rung.is_loose]
    baselines = _baselines(cluster, job, step)
    ours = {rung: _row(rung, cluster, step) for rung in rungs}
    choices = [*baselines, ours[ladder.by_bounds(rungs, step, cluster.link)]] if ours else baselines
    fastest = min(row.bound for row in choices)
    best = next(row for row in choices if _WORTH_IT * row.bound <= fastest)
    seconds = cluster.all_reduce(FP32_BYTES * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code = "" if best is baselines[0] else _FP16.get(_library(cluster), "")
    notes = [f"quantized_gradients() is left out: {refusal}." if refusal else ""]
    if best.rung is not None:
        code = _code(cluster, best.name, best.rung)
        if best.rung.streams:
            notes.append(_loss(best.rung, optimizer, job.kind, can_quantize=not refusal))
            notes.append(_mean_model(seconds))
        else:
            notes.append(_identical(cluster))
        notes.append(_setup(cluster, best.rung))
    notes.append(wording.of_risk(job.risk, MAX_GAP))
    notes += [_round_trip(cluster, step), _BOUNDS]
    filled = (fill(note, 80, break_on_hyphens=False) for note in notes)
    table = _table([*baselines, *ours.values()])
    verdict = _verdict(baselines[0], best)
    parts = cost, table, verdict, _prefix(cluster, best, name), indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _baselines(cluster: Cluster, job: Job, step: float) -> list[Row]:
    """Return the all-reduce that the user runs today, in fp32 and, if it has that, in fp16.

    ZeRO also all-gathers the new parameters, which takes half as long as their all-reduce. By
    default DeepSpeed overlaps nothing, and neither does MPI.
    """
    gathered = FP32_BYTES / 2 if cluster.is_sharded and cluster.engine == "deepspeed" else 0
    hidden = 0.0 if cluster.engine in ("deepspeed", "mpi") else BACKWARD * step
    widths = {cluster.baseline_name: FP32_BYTES + gathered}
    if cluster.has_fp16:
        widths[f"{cluster.baseline_name}, fp16 gradients"] = FP32_BYTES / 2 + gathered
    rows = []
    for name, width in widths.items():
        sending = cluster.all_reduce(width * job.params) + cluster.cycle
        rows.append(Row(name, job.sends(width), sending, step + max(0.0, sending - hidden)))
    return rows


def _row(rung: Rung, cluster: Cluster, step: float) -> Row:
    arguments = ", ".join(f"{name}={json.dumps(value)}" for name, value in rung.arguments)
    call = f"{rung.method.name}({arguments})"
    return Row(call, rung.size, rung.sending(cluster.link), rung.bound(step, cluster.link), rung)


def _library(cluster: Cluster) -> str:
    return "fsdp" if cluster.is_sharded and cluster.engine == "torch" else cluster.engine


def _refusal(cluster: Cluster, optimizer: str) -> str:
    """Return why this job cannot have quantized gradients; empty if it can."""
    if cluster.is_elastic:
        return "it needs the same ranks in every step"
    if optimizer == "muon" and cluster.is_sharded and cluster.engine == "deepspeed":
        return "it refuses Muon under ZeRO"
    return ""


def _verdict(baseline: Row, best: Row) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that keeps its accuracy saves a tenth of its time."
    action = f"Use {best.name}" if best.rung else f"{stay}, and send gradients in fp16"
    return f"{action}: by these bounds, a step takes {best.bound / baseline.bound:.0%} of the time."


def _mean_model(seconds: float) -> str:
    return (
        f"Sending the mean model takes {scaled(seconds, 's')} for each evaluation, and about a "
        "seventh of that with exact_mean=False."
    )


def _identical(cluster: Cluster) -> str:
    text = (
        "With this method all nodes stay identical, and your optimizer's settings stay as they "
        "are. If the loss ends above the baseline's, try 8 bits."
    )
    if cluster.engine == "deepspeed":
        text += " MoE layers and sparse gradients are refused."
    if cluster.is_sharded or cluster.engine == "deepspeed":
        text += " An offloaded optimizer needs controlled_streaming() instead."
    return f"{text} If your job is elastic, ask again with --elastic."


def _loss(best: Rung, optimizer: str | None, kind: str, can_quantize: bool) -> str:
    text = f"With {kind}, this method ended up to {best.gap:g} above the baseline's loss in our"
    text += " benchmarks, which have small models and at most 32 workers."
    if kind == "SGD":
        text += " One run lost 1.7 points of accuracy."
        text += " If you cannot risk that, use quantized_gradients()." * can_quantize
    if best.method.compress == "low_rank":
        text += " If most of your matrices have a side below 32, as in LoRA, take the row above."
    return text + " Name another optimizer with --optimizer, such as sgd or muon." * (not optimizer)


def _round_trip(cluster: Cluster, step: float) -> str:
    if cluster.round_trips <= step:
        return ""
    return (
        f"With a round trip of {scaled(2 * cluster.latency, 's')}, each step takes at least "
        f"{scaled(cluster.round_trips, 's')}, whatever delay= is. Larger batches or gradient "
        f"accumulation make use of that time. So does round_trip="
        f"{math.ceil(cluster.round_trips / step)} of controlled_streaming(), at a higher loss."
    )


def _table(rows: list[Row]) -> str:
    cells = [("a step", "sends", "which takes", "lasts at least")]
    for name, size, sending, bound, _ in rows:
        cells += [(name, scaled(size, "B"), scaled(sending, "s"), scaled(bound, "s"))]
    width = max(len(row.name) for row in rows)
    return "\n".join(f"{a:<{width}}{b:>10}{c:>13}{d:>16}" for a, b, c, d in cells)


def _prefix(cluster: Cluster, best: Row, optimizer: str) -> str:
    """Show the command that needs no edit. It is not indented, so programs do not take it for code.

    The prefix serves neither elastic jobs, nor scripts that call MPI themselves.
    """
    if best.rung is None or cluster.is_elastic or cluster.engine == "mpi":
        return ""
    options = f"--method {shlex.quote(best.name.removesuffix('()'))}"
    if _library(cluster) == "fsdp":
        if best.rung.streams and optimizer in ("muon", "shampoo", "soap"):
            return ""  # these may split an update among the replicas
        options += f" --replica-size {cluster.gpus}"
    return (
        "To leave your script as it is, start your usual COMMAND like this:\n\n"
        f"$ consensus-opt run {options} -- COMMAND\n\n"
        "Or edit the job instead:"
    )


def _code(cluster: Cluster, call: str, best: Rung) -> str:
    """Return the code, with each statement on one line: programs pick the lines out."""
    method = best.method.name
    if cluster.engine == "deepspeed":
        block = {"method": method, **dict(best.arguments), "replica_size": "node"}
        return f'"consensus": {json.dumps(block)}'
    if cluster.is_sharded:
        return (
            f"from consensus_opt import {method}\n"
            "from consensus_opt.integrations import fsdp\n"
            f"optimizer = fsdp.consensus(model, optimizer, {call}, mesh)"
        )
    options = "model=model" + ', replica_size="node"' * (cluster.gpus > 1)
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            f"from consensus_opt import {method}\n"
            f"optimizer = hvd.DistributedOptimizer(optimizer, method={call}, {options})"
        )
    return (
        f"from consensus_opt import ConsensusOptimizer, {method}\n"
        f"optimizer = ConsensusOptimizer(optimizer, {call}, {options})"
    )


def _setup(cluster: Cluster, best: Rung) -> str:
    text = _SCRIPT_CHANGES[_library(cluster)]
    if cluster.is_elastic and cluster.engine == "horovod":
        text += " For an elastic job, use hvd.elastic of the same module."
    elif cluster.is_elastic and _library(cluster) != "torch":
        text += " However, elastic jobs do not work with FSDP, DeepSpeed or MPI."
    elif cluster.is_elastic:
        text += (
            " For an elastic job, also start consensus-opt store, and loop over "
            "optimizer.steps(total_steps, scheduler)."
        )
    if cluster.engine == "horovod" and cluster.backend == "gloo" and cluster.nodes > 2:
        text += ' Start with horovodrun --gloo, or add transport="gloo".'
    if cluster.gpus == 1:
        return text
    text += f" Each node is one worker, as with replica_size={cluster.gpus}."
    if cluster.on_cpus or cluster.engine in ("horovod", "mpi"):
        return text
    if best.streams and not cluster.uses_nccl:
        text += " Rounds go over gloo, so GLOO_SOCKET_IFNAME has to select this link."
    return (
        f"{text} Set NCCL_LAUNCH_ORDER_IMPLICIT=1, or NCCL may hang. That needs NCCL 2.26, and "
        "the overlap needs CUDA 12.3."
    )
