"""What ``plan`` prints: the estimates, one recommendation, and its code."""

from __future__ import annotations

import json
import shlex
from textwrap import fill, indent

from consensus_opt._auto import estimates, optimizers, prices, rule, wording
from consensus_opt._auto.estimates import QUANTIZED, Cluster
from consensus_opt._auto.option import Option
from consensus_opt.cli.units import scaled
from consensus_opt.methods._auto import MAX_GAP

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
_TWO_BITS_KINDS = "Adam", "SGD"
"""With these optimizers, 2 bits ended close to the baseline's loss."""


def one_node(cluster: Cluster) -> str:
    """Return the advice for a job without a network."""
    name = "FSDP" if _library(cluster) == "fsdp" else cluster.baseline_name
    return f"Stay with {name}: all ranks are on one node, with no network between."


def kind_of(optimizer: str) -> str:
    """Return the measured optimizer nearest to this name; raise ``ValueError`` if there is none."""
    if (kind := prices.KINDS.get(optimizer.lower())) is None:
        raise ValueError(
            f"--optimizer is {optimizer!r}, which is not known; write adam for Adam and its "
            "relatives, sgd for SGD with or without momentum, or muon for any other optimizer that "
            "normalizes its updates"
        )
    return kind


def advise(cluster: Cluster, params: int, step: float, optimizer: str | None = None) -> str:
    """Compare the training options on a cluster, and show the code for the best."""
    if cluster.nodes == 1:
        return one_node(cluster)
    kind = kind_of(optimizer or "adam")
    left_out = _left_out(cluster, (optimizer or "adam").lower())
    risk = optimizers.risk_by_name((optimizer or "adam").lower(), cluster.nodes)
    workload = rule.Workload(params, step, kind, risk)
    verdict = rule.decide(cluster, workload, MAX_GAP, lambda each: _method(each) not in left_out)
    found, best = verdict.options, verdict.best
    seconds = cluster.all_reduce(4 * params)
    cost = f"Averaging fp32 gradients takes {scaled(seconds, 's')}, or {seconds / step:.2f} steps."
    code = "" if best is found[0] else _FP16.get(_library(cluster), "")
    notes = [f"{method}() is left out: {reason}." for method, reason in left_out.items()]
    has_streaming = any(option.tolerance for option in found)
    optimizer_note = _for_optimizer(optimizer, kind) if has_streaming else ""
    if best.tolerance is not None:
        code = _code(cluster, best)
        loss = _loss(best, can_quantize="quantized_gradients" not in left_out)
        notes.append(f"{optimizer_note} {loss}")
        notes.append(_round_trip(cluster, step))
        notes.append(_setup(cluster, best))
        notes.append(_tuned_streaming(cluster, params, best))
    elif best.name == QUANTIZED:
        code = _code(cluster, best)
        notes.append(_accuracy_first(found, best))
        notes.append(f"{optimizer_note} {_identical(cluster)}".strip())
        notes.append(_setup(cluster, best))
    else:
        notes.append(_accuracy_first(found, best))
        notes.append(optimizer_note)
    if not left_out:
        notes.append(_by_itself(verdict, risk))
    if kind in _TWO_BITS_KINDS and not left_out:
        notes.append(_two_bits(cluster, params, step))
    notes.append(long_link(cluster, params, step))
    notes.append(_source(cluster, params, step, found))
    filled = (fill(note, 80, break_on_hyphens=False) for note in notes)
    recommendation = _verdict(found[0], best)
    prefix = _prefix(cluster, best, (optimizer or "adam").lower())
    parts = cost, _table(found), recommendation, prefix, indent(code, "    "), *filled
    return "\n\n".join(filter(None, parts))


def _library(cluster: Cluster) -> str:
    return "fsdp" if cluster.is_sharded and cluster.engine == "torch" else cluster.engine


def _method(option: Option) -> str:
    """Return the name of this package's method; it is empty for the baseline."""
    return option.name.partition("(")[0] if option.tolerance or option.name == QUANTIZED else ""


def _left_out(cluster: Cluster, optimizer: str) -> dict[str, str]:
    """Return the methods that this job refuses or trains badly with, each with the reason."""
    reasons = {}
    if cluster.is_elastic:
        reasons["quantized_gradients"] = "it needs the same ranks in every step"
    elif cluster.offloads:
        reasons["quantized_gradients"] = "it refuses an offloaded optimizer"
    elif optimizer == "muon" and cluster.is_sharded and cluster.engine == "deepspeed":
        reasons["quantized_gradients"] = "it refuses Muon under ZeRO"
    if optimizer == "lars":
        reasons["controlled_streaming"] = "with LARS it ended far below the baseline's accuracy"
    return reasons


def _verdict(baseline: Option, best: Option) -> str:
    stay = f"Stay with {baseline.name}"
    if best is baseline:
        return f"{stay}: nothing that keeps its accuracy saves a tenth of its time."
    action = f"Use {best.name}" if _method(best) else f"{stay}, and send gradients in fp16"
    return f"{action}: the same loss in about {best.time / baseline.time:.0%} of the time."


def _accuracy_first(found: list[Option], best: Option) -> str:
    fastest = min((each for each in found if each.counted_gap <= MAX_GAP), key=lambda o: o.time)
    if fastest.tolerance is None or fastest.time > 0.99 * best.time:
        return ""
    return (
        f"Accuracy comes first: {fastest.name} can end at a higher loss, and its lead is too small "
        "to make up for that."
    )


def _by_itself(verdict: rule.Verdict, risk: str) -> str:
    text = "With --method auto, or auto(), a job measures all this, and chooses by the same rule."
    return f"{text} {wording.price_of_accuracy(verdict, risk)}".strip()


def _two_bits(cluster: Cluster, params: int, step: float) -> str:
    """Mention 2 bits if their step is clearly shorter. Few tasks have tested their loss."""
    seconds = cluster.quantized(params, step, bits=2)
    saved = cluster.quantized(params, step) - seconds
    if saved < (prices.CLEAR - 1) * seconds:
        return ""
    return (
        f"With bits=2, a step of quantized gradients takes about {scaled(saved, 's')} less. That "
        "can raise the loss, so compare it with that of 4 bits first."
    )


def _tuned_streaming(cluster: Cluster, params: int, best: Option) -> str:
    """Name the arguments with which streaming was fastest in ``benchmarks.real_size``."""
    seconds = scaled(cluster.all_reduce(4 * params), "s")
    mean = (
        f"Sending the mean model takes {seconds} for each evaluation, and about a seventh of that "
        "with exact_mean=False."
    )
    # With more nodes, the higher loss cancelled the gain of steps that never block.
    if cluster.nodes > 2 or best.is_low_rank or best.never_blocks:
        return mean
    return (
        f"{mean} With max_exchanges=0, no step blocks. On two nodes that kept the loss of our "
        "three largest benchmarks, but check it on your model."
    )


def _identical(cluster: Cluster) -> str:
    text = (
        "With this method all nodes stay identical, and your optimizer's settings stay as they "
        "are. If the loss ends above the baseline's, try 8 bits."
    )
    if cluster.engine == "deepspeed":
        text += " MoE layers and sparse gradients are refused."
    can_offload = cluster.is_sharded or cluster.engine == "deepspeed"
    offload = ", and if its optimizer is offloaded, with --offload" if can_offload else ""
    return f"{text} If your job is elastic, ask again with --elastic{offload}."


def _for_optimizer(optimizer: str | None, kind: str) -> str:
    if optimizer is None:
        return f"The estimates are for {kind}. Name another with --optimizer, such as sgd or muon."
    if optimizer.lower() == kind.lower():
        return f"The estimates are for {kind}."
    return f"The estimates are for {kind}, the nearest to {optimizer} that we measured."


def _loss(best: Option, can_quantize: bool) -> str:
    if best.steps < 1.005:
        return "In our benchmarks this method reached the baseline's loss."
    loses_accuracy = best.points >= 0.05
    points = f", and {best.points:.1f} points below its accuracy" if loses_accuracy else ""
    safer = f" If you cannot risk that, use {QUANTIZED}." if loses_accuracy and can_quantize else ""
    return (
        f"In our benchmarks this method ended up to {best.gap:.3f} above the baseline's "
        f"loss{points}, which corresponds to about {best.steps - 1:.0%} more steps.{safer}"
    )


def _round_trip(cluster: Cluster, step: float) -> str:
    if (least := cluster.overlapped(0, 0)) <= step:
        return ""
    return (
        f"With a round trip of {scaled(2 * cluster.latency, 's')}, each step takes at least "
        f"{scaled(least, 's')}, whatever delay= is. Larger batches or gradient accumulation make "
        "use of that time."
    )


def long_link(cluster: Cluster, params: int, step: float) -> str:
    """Say what TCP may cost on a link that ``check`` has not measured."""
    if cluster.flow is not None or cluster.latency < estimates.LONG:
        return ""
    notes = []
    if cluster.rate(cluster.gpus) < cluster.bandwidth:
        flow = scaled(8 * cluster.rate(1), "bit/s")
        notes += [f"With Linux's default buffers, one TCP flow carries only {flow} on this link."]
    if not cluster.slow_start and cluster.ramp(params) > (1 - prices.WORTH_IT) * step:
        notes += [
            "The estimates assume net.ipv4.tcp_slow_start_after_idle=0; with Linux's default, "
            "TCP starts slowly in each round."
        ]
    measure = "consensus-opt check measures that, and prints the settings that help."
    return fill(" ".join([*notes, measure]), 80, break_on_hyphens=False) if notes else ""


def _table(found: list[Option]) -> str:
    rows = [("estimates", "a step", "steps needed", "time", "loss")]
    for option in found:
        ratios = f"{option.steps:.0%}", f"{option.time / found[0].time:.0%}"
        loss = f"{option.gap:+.3f}" if option.tolerance else ""
        rows += [(option.name, scaled(option.seconds, "s"), *ratios, loss)]
    width = max(len(option.name) for option in found)
    return "\n".join(f"{a:<{width}}{b:>10}{c:>14}{d:>7}{e:>9}".rstrip() for a, b, c, d, e in rows)


def _prefix(cluster: Cluster, best: Option, optimizer: str) -> str:
    """Show the command that needs no edit. It is not indented, so programs do not take it for code.

    The prefix serves neither elastic jobs, nor scripts that call MPI themselves.
    """
    if not _method(best) or cluster.is_elastic or cluster.engine == "mpi":
        return ""
    options = f"--method {shlex.quote(best.name.removesuffix('()'))}"
    if _library(cluster) == "fsdp":
        if best.tolerance and optimizer in ("muon", "shampoo", "soap"):
            return ""  # these may split an update among the replicas
        options += f" --replica-size {cluster.gpus}"
    return (
        "To leave your script as it is, start your usual COMMAND like this:\n\n"
        f"$ consensus-opt run {options} -- COMMAND\n\n"
        "Or edit the job instead:"
    )


def _code(cluster: Cluster, best: Option) -> str:
    """Return the code, with each statement on one line: programs pick the lines out."""
    method = _method(best)
    if cluster.engine == "deepspeed":
        block = {"method": method, **best.arguments, "replica_size": "node"}
        return f'"consensus": {json.dumps(block)}'
    if cluster.is_sharded:
        return (
            f"from consensus_opt import {method}\n"
            "from consensus_opt.integrations import fsdp\n"
            f"optimizer = fsdp.consensus(model, optimizer, {best.name}, mesh)"
        )
    options = "model=model" + ', replica_size="node"' * (cluster.gpus > 1)
    if cluster.engine == "horovod":
        return (
            "import consensus_opt.integrations.horovod as hvd\n"
            f"from consensus_opt import {method}\n"
            f"optimizer = hvd.DistributedOptimizer(optimizer, method={best.name}, {options})"
        )
    return (
        f"from consensus_opt import ConsensusOptimizer, {method}\n"
        f"optimizer = ConsensusOptimizer(optimizer, {best.name}, {options})"
    )


def _setup(cluster: Cluster, best: Option) -> str:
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
    if best.tolerance and not cluster.uses_nccl:
        text += " Rounds go over gloo, so GLOO_SOCKET_IFNAME has to select this link."
    return (
        f"{text} Set NCCL_LAUNCH_ORDER_IMPLICIT=1, or NCCL may hang. That needs NCCL 2.26, and "
        "the overlap needs CUDA 12.3."
    )


def _source(cluster: Cluster, params: int, step: float, found: list[Option]) -> str:
    notes = []
    if any(option.name == QUANTIZED for option in found):
        notes += [f"{QUANTIZED} is assumed to need the baseline's steps."]
    if any(option.tolerance for option in found):
        notes += [
            "The step counts and bytes of controlled_streaming() come from the worst task in our "
            f"benchmarks ({prices.measured_as(cluster.nodes)} workers, small models)."
        ]
        if any(option.is_low_rank for option in found):
            notes += ["Those of low-rank messages come from one GPT with AdamW."]
        if cluster.nodes > max(prices.WORKERS):
            notes += [f"For {cluster.nodes} workers they are a guess: no run had more."]
    device = "one core of an AMD EPYC" if cluster.on_cpus else "a simulated GPU"
    notes += [f"The costs of a step come from {device}."]
    if cluster.link(params, step) > estimates.SLOWEST_LINK:
        notes += ["No run had a link as slow as yours."]
    return " ".join([*notes, "Compare the loss of your own model in a short run."])
