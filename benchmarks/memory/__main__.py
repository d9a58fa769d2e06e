"""The peak memory that a method adds to a process, in copies of the model.

Each case runs in new processes, which keep no buffers of another case. See docs/results.md.
"""

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import consensus_opt
from benchmarks.common import report, store
from benchmarks.common.measuring import among_ranks, be_a_rank
from benchmarks.common.shapes import resnet50
from benchmarks.rounds.runs import Summed, peak_growth

ROUNDS = 12
STEPS = 4
"""With DDP, which changes its buckets in the second step."""
SHAPES = [(50257, 768), (1024, 768), *6 * [(768, 2304), (768, 768), (768, 3072), (3072, 768)]]
"""The matrices of distilgpt2: 82 M values."""
EVAL = "local_sgd(2), and eval()"
NODES = {
    "quantized_gradients(), and three nodes of one rank": (3, 1),
    "quantized_gradients(), and two nodes of eight ranks": (2, 8),
}
"""The cases with DDP and ResNet-50's shapes, with their numbers of nodes and of ranks in each."""
_RETURNS_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "131072"}
"""glibc would keep freed tensors of up to 32 MB, which is a third of ResNet-50."""
CASES = (
    "controlled_streaming()",
    'controlled_streaming(compress="low_rank", share=0.0625)',
    'controlled_streaming(compress="low_rank", share=0.125)',
    'controlled_streaming(topology="ring")',
    "streaming()",
    'streaming(compress="int8")',
    "local_sgd(2)",
    EVAL,
    'gossip_sgd("ring", 2)',
    "dppf(2)",
    "easgd(2)",
    "diloco(2)",
    "local_sgd(2, overlap=True)",
    "local_sgd(2, delay=2)",
    'local_sgd(2, compress="bf16")',
    'local_sgd(2, compress="int8", overlap=True)',
    'local_sgd(2, compress="bf16", delay=2)',
    'local_sgd(2, compress="int8", delay=2)',
    'gossip_sgd("ring", 2, compress="int8", delay=2)',
    'local_sgd(2, state="average")',
    'local_sgd(2, state="quasi_global")',
    'local_sgd(2, state="control_variates")',
    *NODES,
)


def copies(case: str, shapes: Sequence[tuple[int, ...]] = SHAPES) -> float:
    """Return by how many models the peak rises over a bare optimizer's memory; collective."""
    weights = [torch.nn.Parameter(torch.ones(shape)) for shape in shapes]
    for weight in weights:
        weight.grad = torch.full_like(weight, dist.get_rank())
    inner = torch.optim.SGD(weights, lr=1e-3, momentum=0.9, fused=True)
    inner.step()
    method = eval(case.partition(", and ")[0], dict(vars(consensus_opt)))

    def train_with_ddp() -> None:
        ddp = DistributedDataParallel(Summed(weights), init_sync=False)
        options = {"model": ddp, "replica_size": NODES[case][1]}
        optimizer = consensus_opt.ConsensusOptimizer(inner, method, **options)
        for _ in range(STEPS):
            optimizer.zero_grad(set_to_none=False)
            ddp().backward()
            optimizer.step()

    def train() -> None:
        optimizer = consensus_opt.ConsensusOptimizer(inner, method, total_steps=2 * ROUNDS)
        while optimizer.rounds < ROUNDS:
            optimizer.step()
        if case == EVAL:
            optimizer.eval()
        optimizer.connect()  # waits for the round in flight

    peak = peak_growth(train_with_ddp if case in NODES else train)
    buckets = int(case in NODES)  # those of DDP are one copy
    growth = torch.tensor(peak / sum(weight.nbytes for weight in weights) - buckets)
    dist.all_reduce(growth, dist.ReduceOp.MAX)
    return round(growth.item(), 2)


def of_a_rank(case: str) -> float:
    """Measure a case. Beside ResNet-50 torch's code would count, so a small model loads it."""
    if case not in NODES:
        return copies(case)
    copies(case, [(100, 100), (3,)])
    return copies(case, resnet50())


def measure(case: str) -> store.Run:
    """Start the ranks of a case: two, unless it has nodes."""
    nodes, ranks = NODES.get(case, (2, 1))
    settings = _RETURNS_MEMORY if case in NODES else None
    found = among_ranks(
        "torchrun", nodes * ranks, "benchmarks.memory", [f"--case={case}"], 1200, settings
    )
    return {"case": case, "copies": found}


def table(runs: Sequence[store.Run]) -> str:
    """Return the table of docs/results.md."""
    found = {run["case"]: run["copies"] for run in runs}
    rows = [_row(case, found[case]) for case in CASES if case in found]
    return report.markdown(["method", "extra copies of the model"], rows)


def _row(case: str, copies: float) -> list[str]:
    if case in NODES:
        return [f"`{case}".replace(", and ", "` on "), f"{copies:.2f}"]
    return [f"`{case}`".replace(", and ", "` and `"), f"{copies:.1f}"]


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the cases that the file lacks, and print the table; or be a rank."""
    parser = store.command_line("memory", __doc__, jobs=False)
    parser.add_argument("--rank-of", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--case", choices=CASES, help=argparse.SUPPRESS)
    options = store.parse(parser, arguments)
    if options.rank_of:
        be_a_rank(options.rank_of, partial(of_a_rank, options.case), timeout=500)
        return
    done = {run["case"] for run in store.read(options.json)}
    missing = [(case,) for case in CASES if case not in done]
    print(table(store.extend(options, measure, missing, "{case}: {copies}")))


if __name__ == "__main__":
    main()
