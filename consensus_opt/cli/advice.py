"""What ``plan`` prints: a bound on each method's step, one recommendation, and its code."""

import json
from textwrap import fill, indent
from typing import NamedTuple

from consensus_opt.cli.cluster import BASELINES, Cluster
from consensus_opt.cli.units import scaled
from consensus_opt.gradient_sync.auto.candidates import (
    BACKWARD,
    FP32_BYTES,
    LOW_RANK_SHARE,
    Candidate,
    Conditions,
    by_bounds,
    candidates,
)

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
_LOW_RANK = (
    "Control chooses the bytes of low-rank gradients. The table counts "
    f"1/{1 / LOW_RANK_SHARE:.0f} of fp32, about what eight workers sent in our benchmarks, and a "
    "tenth of a step for the products. With LoRA, Muon or data that differ between the nodes, "
    "most gradients travel in 4 bits."
)
_BOUNDS = (
    "These are bounds, and no predictions: the bytes divided by the bandwidth, as if they "
    "overlapped with all computation that allows it, and as if quantizing them took no time. They "
    "count one exchange in each step. TCP may not fill a long link, which consensus-opt check "
    "measures. With --method auto, or auto(), a job measures its link and chooses by itself. "
    "Compare the loss of your own model in a short run."
)


class Row(NamedTuple):
    """One way to train, as a row of the plan's table.

    Attributes:
        name: The name in the table.
        size: The bytes that a step sends.
        sending: The seconds that those bytes take on the link.
        bound: The least number of seconds that a step takes.
        candidate: The candidate of ``auto()``; None for a baseline.
    """

    name: str
    size: float
    sending: float
    bound: float
    candidate: Candidate | None = None


def one_node(engine: str) -> str:
    """Return the advice for a job without a network."""
    return f"Stay with {BASELINES[engine]}: all ranks are on one node, with no network between."


def advise(cluster: Cluster, params: int, step: float) -> str:
    """Compare the ways to train on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return one_node(cluster.engine)
    conditions = Conditions(cluster.link, cluster.nodes, params)
    _, *compressed = candidates()
    baselines = _baselines(cluster, conditions, step)
    ours = {candidate: _row(candidate, conditions, step) for candidate in compressed}
    choices = [*baselines, ours[by_bounds(compressed, step, conditions)]]
    fastest = min(row.bound for row in choices)
    best = next(row for row in choices if _WORTH_IT * row.bound <= fastest)
    seconds = cluster.all_reduce(FP32_BYTES * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code = "" if best is baselines[0] else _FP16.get(cluster.engine, "")
    notes = []
    if best.candidate is not None:
        code = _code(cluster, best.candidate.method.name)
        notes += [_GUIDES, _LOW_RANK * best.candidate.is_low_rank]
    notes += [_round_trip(cluster, step), _BOUNDS]
    filled = (fill(note, 80, break_on_hyphens=False) for note in notes)
    table = _table([*baselines, *ours.values()])
    verdict = _verdict(baselines[0], best)
    parts = cost, table, verdict, _prefix(cluster, best), indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _baselines(cluster: Cluster, conditions: Conditions, step: float) -> list[Row]:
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
        sending = cluster.all_reduce(width * conditions.values) + cluster.cycle
        rows.append(Row(name, conditions.sent(width), sending, step + max(0.0, sending - hidden)))
    return rows


def _row(candidate: Candidate, conditions: Conditions, step: float) -> Row:
    sending = candidate.sending(conditions) + conditions.link.latency
    bound = candidate.bound(step, conditions)
    return Row(f"{candidate.method.name}()", candidate.size(conditions), sending, bound, candidate)


def _verdict(baseline: Row, best: Row) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that keeps its accuracy saves a tenth of its time."
    action = f"Use {best.name}" if best.candidate else f"{stay}, and send gradients in fp16"
    return f"{action}: by these bounds, a step takes {best.bound / baseline.bound:.0%} of the time."


def _round_trip(cluster: Cluster, step: float) -> str:
    if cluster.link.latency <= step:
        return ""
    return (
        f"With a round trip of {scaled(2 * cluster.latency, 's')}, each step waits for at least "
        f"{scaled(cluster.link.latency, 's')}, however few bytes it sends. Larger batches or "
        "gradient accumulation make that a smaller share of the time."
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
    if best.candidate is None or cluster.engine == "mpi":
        return ""
    options = f"--method {best.candidate.method.name}"
    return (
        "To leave your script as it is, start your usual COMMAND like this:\n\n"
        f"$ consensus-opt run {options} -- COMMAND\n\n"
        "Or edit the job instead:"
    )


def _code(cluster: Cluster, method: str) -> str:
    """Return the code that uses a method.

    Each statement is on one line, because programs pick the lines out.
    """
    if cluster.engine == "deepspeed":
        block = {"method": method, "replica_size": "node"}
        return f'"consensus": {json.dumps(block)}'
    options = "model=model" + ', replica_size="node"' * (cluster.gpus > 1)
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            f"from consensus_opt import {method}\n"
            f"optimizer = hvd.DistributedOptimizer(optimizer, method={method}(), {options})"
        )
    return (
        f"from consensus_opt import ConsensusOptimizer, {method}\n"
        f"optimizer = ConsensusOptimizer(optimizer, {method}(), {options})"
    )
