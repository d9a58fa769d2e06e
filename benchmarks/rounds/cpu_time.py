"""The CPU time of compressing ResNet-50's gradients: of the codecs alone, and of whole steps.

    python -m benchmarks.rounds.cpu_time --launchers torchrun horovodrun-gloo mpirun

A codec encodes its values and decodes two messages, as each of two nodes does, on one core. It is
compared with one pass through memory, which reads two such tensors and writes one of them twice.

A step runs on two ranks, with a model that computes nothing and plain SGD. Its CPU time counts all
threads and the kernel, less that of the same step without any averaging. Open MPI polls while it
waits, so its figures include the waiting.
"""

import logging
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.common import report
from benchmarks.common.measuring import Action, among_ranks, command_line, write_json
from benchmarks.common.shapes import resnet50, values
from benchmarks.common.store import positive_int
from benchmarks.rounds.runs import WARM_UP, Shapes, Summed
from consensus_opt import ConsensusOptimizer, quantized_gradients
from consensus_opt.compression.gradients.codec import BLOCK, Codec, row_bytes
from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.operations import MeanFactors, Operations
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.self_check import operations_for
from consensus_opt.compression.parameters.signs import BLOCK_BYTES
from consensus_opt.gradient_sync.layout import Gradient, Layout, Place
from consensus_opt.transports.buckets import Buckets

LAUNCHERS = "torchrun", "horovodrun-gloo", "mpirun"
MEMORY = "one pass through memory"
QUANTIZED = "quantized_gradients()"
FP16 = "fp16"


def in_turns(
    actions: Mapping[str, Action], turns: int, before: Action = lambda: None
) -> dict[str, float]:
    """Return the median CPU seconds of each action, after some turns to warm up."""
    times: dict[str, list[float]] = {name: [] for name in actions}
    for _ in range(WARM_UP + turns):
        for name, action in actions.items():
            before()
            start = time.process_time()
            action()
            times[name].append(time.process_time() - start)
    return {name: statistics.median(found[WARM_UP:]) for name, found in times.items()}


def quantize(codec: Codec, flat: torch.Tensor, out: torch.Tensor) -> Action:
    residual = torch.zeros(codec.blocks, BLOCK)
    messages = torch.zeros(2, codec.rows, row_bytes(codec.bits), dtype=torch.uint8)
    codec.encode(flat, residual, messages[1])

    def action() -> None:
        codec.encode(flat, residual, messages[0])
        codec.decode(messages, out)

    return action


def send_signs(kind: Callable[[Blocks, Part], Operations], shapes: Shapes, bits: int) -> Action:
    blocks = Blocks(Buckets([torch.randn(shape).view(-1) for shape in shapes]), 1)
    operations = kind(blocks, Part(bits=bits))
    reference = torch.zeros(blocks.count, 8 * (BLOCK_BYTES - 2))
    messages = torch.zeros(2, operations.rows, BLOCK_BYTES, dtype=torch.uint8)
    operations.pack(torch.randn_like(reference), 1.0, messages[1])

    def action() -> None:
        operations.pack(reference, 1.0, messages[0])
        operations.apply_mean(reference, messages[0], messages[1:], MeanFactors(0.5, 0.5), None)

    return action


def time_codecs(shapes: Shapes, turns: int) -> dict[str, float]:
    """Return the CPU seconds of each codec: as the package chooses it, and in plain operations."""
    flat, out = torch.randn(2, values(shapes))
    gradients = tuple(Gradient.of(str(i), torch.empty(each)) for i, each in enumerate(shapes))
    chosen = Layout(gradients, 4, Place(2, 0, 1, 0), flat.device).codec

    def pass_through_memory() -> None:
        out.add_(flat)
        out.zero_()

    actions = {
        MEMORY: pass_through_memory,
        "the casts of DDP's fp16 hook": lambda: out.copy_(flat.half().div_(2)),
        "4 bits": quantize(chosen, flat, out),
        "4 bits, plain operations": quantize(Codec(4, chosen.runs, flat.device, True), flat, out),
    }
    for bits, name in (1, "1 bit"), (2, "2 bits"):
        actions[name] = send_signs(operations_for, shapes, bits)
        actions[f"{name}, plain operations"] = send_signs(Operations, shapes, bits)
    return in_turns(actions, turns)


class Training(NamedTuple):
    model: nn.Module
    optimizer: Any


class StepTimes(NamedTuple):
    """The CPU seconds that each way to average adds to a step of this rank."""

    rank: int
    added: dict[str, float]


def trainings(launcher: str, shapes: Shapes) -> dict[str, Training]:
    """Return a model and an optimizer without averaging, with the method, and with fp16."""
    models = [Summed([nn.Parameter(torch.randn(each)) for each in shapes]) for _ in range(3)]
    plain_model, our_model, fp16_model = models
    alone, ours, theirs = (torch.optim.SGD(each.parameters(), lr=1e-3) for each in models)
    if launcher == "horovodrun-gloo":
        import horovod.torch as hvd

        from consensus_opt.integrations.horovod import DistributedOptimizer

        hvd.init()
        ours = DistributedOptimizer(ours, method=quantized_gradients(), model=our_model)
        named = fp16_model.named_parameters(prefix=FP16)
        theirs = hvd.DistributedOptimizer(theirs, named, hvd.Compression.fp16)
    else:
        if launcher == "torchrun":
            dist.init_process_group("gloo")
            our_model = nn.parallel.DistributedDataParallel(our_model)
            fp16_model = nn.parallel.DistributedDataParallel(fp16_model)
            fp16_model.register_comm_hook(None, fp16_compress_hook)
        ours = ConsensusOptimizer(ours, quantized_gradients(), model=our_model)
    found = {"alone": Training(plain_model, alone), QUANTIZED: Training(our_model, ours)}
    if launcher != "mpirun":  # MPI has no sum in fp16
        found[FP16] = Training(fp16_model, theirs)
    return found


def step(model: nn.Module, optimizer: Any) -> None:
    model.zero_grad(set_to_none=False)
    model().backward()
    optimizer.step()


def time_steps(launcher: str, shapes: Shapes, turns: int) -> StepTimes:
    """Time each kind of step. All ranks have to call this."""
    logging.getLogger("consensus_opt").setLevel("ERROR")
    found = trainings(launcher, shapes)
    transport = found[QUANTIZED].optimizer.transport

    def barrier() -> None:
        transport.gather(torch.zeros(1))

    actions = {name: partial(step, *each) for name, each in found.items()}
    seconds = in_turns(actions, turns, before=barrier)
    alone = seconds.pop("alone")
    return StepTimes(transport.rank, {name: each - alone for name, each in seconds.items()})


def measure(tensors: int, turns: int, launchers: Sequence[str] = LAUNCHERS[:1]) -> dict[str, Any]:
    """Print and return the seconds of the codecs, and those of the steps under each launcher."""
    codecs = _measure_codecs(tensors, turns)
    steps = _measure_steps(tensors, turns, launchers)
    return {"codecs": codecs, "steps": steps}


def _measure_codecs(tensors: int, turns: int) -> dict[str, float]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    codecs = time_codecs(resnet50()[:tensors], turns)
    torch.set_num_threads(threads)
    rows = [[name, f"{1000 * t:.1f}", f"{t / codecs[MEMORY]:.1f}"] for name, t in codecs.items()]
    title = "Encoding ResNet-50 and decoding two messages, one core"
    report.show(report.table(title, ["codec", "CPU ms", "passes through memory"], rows))
    return codecs


def _measure_steps(tensors: int, turns: int, launchers: Sequence[str]) -> dict[str, Any]:
    line = [f"--tensors={tensors}", f"--repetitions={turns}"]
    steps = {}
    rows = []
    for kind in launchers:
        found = among_ranks(kind, 2, "benchmarks.rounds.cpu_time", [*line, f"--launchers={kind}"])
        steps[kind] = found
        ours = found[QUANTIZED]
        theirs = found.get(FP16)
        beside = [f"{1000 * theirs:.1f}", f"{ours / theirs:.2f}"] if theirs else ["-", "-"]
        rows.append([kind, f"{1000 * ours:.1f}", *beside])
    title = "CPU ms that averaging adds to a step, 2 ranks"
    report.show(report.table(title, ["launcher", QUANTIZED, "its fp16", "ratio"], rows))
    return steps


def main(arguments: Sequence[str] | None = None) -> None:
    """Start a job under each launcher. The ranks of those jobs run this function too."""
    parser = command_line("rounds.cpu_time", __doc__)
    add = parser.add_argument
    add("--launchers", nargs="+", choices=LAUNCHERS, default=LAUNCHERS[:1])
    add("--repetitions", type=positive_int, default=9)
    add("--tensors", type=positive_int, default=161, help="take only the first ones of ResNet-50")
    options = parser.parse_args(arguments)
    if not options.rank_of:
        write_json(options.json, measure(options.tensors, options.repetitions, options.launchers))
        return
    shapes = resnet50()[: options.tensors]
    rank, found = time_steps(options.launchers[0], shapes, options.repetitions)
    write_json(options.rank_of if rank == 0 else None, found)


if __name__ == "__main__":
    main()
