"""What ``plan`` prints: a bound on each method's step, one recommendation, and its code."""

import json
import math
import shlex
from textwrap import fill, indent
from typing import NamedTuple

from consensus_opt.autotune import ladder, optimizers, wording
from consensus_opt.autotune.ladder import BACKWARD, FP32_BYTES, SIGN_BYTES, Job, Rung
from consensus_opt.cli.cluster import BASELINES, Cluster
from consensus_opt.cli.units import scaled
from consensus_opt.methods.auto import MAX_GAP

_FP16 = {
    "torch": "from torch.distributed.algorithms.ddp_comm_hooks import default_hooks\n"
    "model.register_comm_hook(None, default_hooks.fp16_compress_hook)",
    "deepspeed": '"communication_data_type": "fp16"',
    "horovod": "optimizer = hvd.DistributedOptimizer(\n"
    "    optimizer, model.named_parameters(), compression=hvd.Compression.fp16\n)",
}
"""How each engine sends gradients in fp16; MPI has no standard sum in half precision."""
_WORTH_IT = 0.9
"""A change of the script is advised only if a step may then take less than this fraction."""
_GUIDES = (
    "The manual's pages on this method and on your engine have their limits, and say what else to "
    "change in a job that you edit."
)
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


def optimizer_name(text: str) -> str:
    """Return it in small letters; raise ``ValueError`` if no measured optimizer is near to it."""
    if text.lower() not in optimizers.KINDS:
        raise ValueError(
            f"it is {text!r}, which is not known; write adam for Adam and its "
            "relatives, sgd for SGD with or without momentum, or muon for any other optimizer that "
            "normalizes its updates"
        )
    return text.lower()


def one_node(engine: str) -> str:
    """Return the advice for a job without a network."""
    return f"Stay with {BASELINES[engine]}: all ranks are on one node, with no network between."


def advise(cluster: Cluster, params: int, step: float, optimizer: str | None = None) -> str:
    """Compare the ways to train on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return one_node(cluster.engine)
    name = optimizer or "adam"
    risk = optimizers.risk_by_name(name, cluster.nodes)
    job = Job(params, cluster.nodes, optimizers.KINDS[name], risk)
    rungs = ladder.rungs(job)[1:]
    if job.sends(SIGN_BYTES) / cluster.link.bandwidth <= step:  # no budget is needed
        rungs = [rung for rung in rungs if not rung.is_loose]
    baselines = _baselines(cluster, job, step)
    ours = {rung: _row(rung, cluster, step) for rung in rungs}
    choices = [*baselines, ours[ladder.by_bounds(rungs, step, cluster.link)]]
    fastest = min(row.bound for row in choices)
    best = next(row for row in choices if _WORTH_IT * row.bound <= fastest)
    seconds = cluster.all_reduce(FP32_BYTES * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code = "" if best is baselines[0] else _FP16.get(cluster.engine, "")
    notes = []
    if best.rung is not None:
        code = _code(cluster, best.name, best.rung)
        notes.append(_GUIDES)
        if best.rung.streams:
            notes.append(_loss(best.rung, optimizer, job.kind, seconds))
    notes.append(wording.of_risk(job.risk, MAX_GAP))
    notes += [_round_trip(cluster, step), _BOUNDS]
    filled = (fill(note, 80, break_on_hyphens=False) for note in notes)
    table = _table([*baselines, *ours.values()])
    verdict = _verdict(baselines[0], best)
    parts = cost, table, verdict, _prefix(cluster, best), indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _baselines(cluster: Cluster, job: Job, step: float) -> list[Row]:
    """Return the all-reduce that the user runs today, in fp32 and, if it has that, in fp16.

    By default DeepSpeed overlaps nothing, and neither does MPI.
    """
    hidden = 0.0 if cluster.engine in ("deepspeed", "mpi") else BACKWARD * step
    baseline = BASELINES[cluster.engine]
    widths = {baseline: float(FP32_BYTES)}
    if cluster.engine in _FP16:
        widths[f"{baseline}, fp16 gradients"] = FP32_BYTES / 2
    rows = []
    for name, width in widths.items():
        sending = cluster.all_reduce(width * job.params) + cluster.cycle
        rows.append(Row(name, job.sends(width), sending, step + max(0.0, sending - hidden)))
    return rows


def _row(rung: Rung, cluster: Cluster, step: float) -> Row:
    arguments = ", ".join(f"{name}={json.dumps(value)}" for name, value in rung.arguments)
    call = f"{rung.method.name}({arguments})"
    return Row(call, rung.size, rung.sending(cluster.link), rung.bound(step, cluster.link), rung)


def _verdict(baseline: Row, best: Row) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that keeps its accuracy saves a tenth of its time."
    action = f"Use {best.name}" if best.rung else f"{stay}, and send gradients in fp16"
    return f"{action}: by these bounds, a step takes {best.bound / baseline.bound:.0%} of the time."


def _loss(best: Rung, optimizer: str | None, kind: str, all_reduce: float) -> str:
    text = f"With {kind}, this method ended up to {best.gap:g} above the baseline's loss in our"
    text += " benchmarks, which have small models and at most 32 workers."
    if kind == "SGD":
        text += " One run lost 1.7 points of accuracy."
        text += " If you cannot risk that, use quantized_gradients()."
    if best.method.compress == "low_rank":
        text += " If most of your matrices have a side below 32, as in LoRA, take the row above."
    if not optimizer:
        text += " Name another optimizer with --optimizer, such as sgd or muon."
    return (
        f"{text} Sending the mean model takes {scaled(all_reduce, 's')} for each evaluation, and "
        "about a seventh of that with exact_mean=False."
    )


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


def _prefix(cluster: Cluster, best: Row) -> str:
    """Show the command that needs no edit. It is not indented, so programs do not take it for code.

    The prefix does not serve scripts that call MPI themselves.
    """
    if best.rung is None or cluster.engine == "mpi":
        return ""
    options = f"--method {shlex.quote(best.name.removesuffix('()'))}"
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
