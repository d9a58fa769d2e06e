"""Real Horovod, MPI and elastic transports stage the simulated GPU's messages in host memory.

None of their libraries could read a fake tensor, so a message that is not staged fails.
"""

import os
import sys
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt import ConsensusOptimizer, quantized_gradients, streaming
from consensus_opt.backends import node as node_backend
from consensus_opt.backends.detect import find_transport
from consensus_opt.elastic.transport import MemberTransport
from consensus_opt.transports.pipeline import is_in_background
from consensus_opt.transports.transport import Done
from tests.support.harness import run_ranks
from tests.support.launchers import RARE_CYCLES, launch, report
from tests.support.simulated_gpu.cluster import (
    LATENCY,
    NETWORK,
    Steps,
    model_and_optimizer,
    resnet50,
    time_host_messages,
    train,
)
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Graph

STEP, BUCKETS = 0.1, 9
"""Seconds of ResNet-50's passes, of which a round needs 82%; the buckets of its larger half."""


def as_with_nccl(gpu: SimulatedGPU, flat: Tensor) -> Done:
    """Stand in for the all-reduce of a node's gates: ``test_node.py`` shows that NCCL runs it."""
    assert flat.nbytes == 16
    assert not is_in_background()
    gpu.run(0.0, writes=[flat])
    return Done()


def main(backend: str) -> None:
    wrap: Any = ConsensusOptimizer
    if backend == "horovod":
        import consensus_opt.integrations.horovod as hvd

        hvd.init()
        wrap = hvd.DistributedOptimizer
    gpu, found = SimulatedGPU(), {}
    for replica_size, shapes, dtype in (2, resnet50(), None), (1, [(96, 64)], torch.bfloat16):
        model, inner = model_and_optimizer(gpu, shapes, dtype=dtype)
        options = {"model": model, "replica_size": replica_size, "broadcast": False}
        options["timeout"] = 60
        optimizer = wrap(inner, method=streaming(), **options)
        *inside, across = optimizer.transport.levels()
        time_host_messages(gpu, across, LATENCY / 10, NETWORK / 2)
        for node in inside:
            node.start_sum = partial(as_with_nccl, gpu)
        found[replica_size] = train(gpu, partial(gpu.run, STEP, model), [optimizer])
    flat = torch.empty(64, device=DEVICE)
    with pytest.raises(RuntimeError, match="sends gradients from the host"), Graph(gpu).capture():
        across.start_mean(flat, flat)
    report(optimizer.transport.rank, {size: vars(steps) for size, steps in found.items()})
    optimizer.mean_of(0.0)  # no rank leaves before the others are done


@pytest.mark.parametrize(
    ("launcher", "backend"),
    [
        pytest.param("horovodrun-gloo", "horovod", marks=pytest.mark.horovod),
        pytest.param("mpirun", "mpi", marks=pytest.mark.mpi),
    ],
)
def test_a_round_is_staged_while_the_gpu_computes(launcher: str, backend: str) -> None:
    for found in launch(launcher, 4, __name__, [backend], 200, RARE_CYCLES):
        by_node, by_rank = Steps(**found[2]), Steps(**found[1])
        for steps in by_node, by_rank:
            assert STEP <= steps.seconds <= 1.05 * STEP
            assert steps.most("host wait", "training") == 0
            assert steps.most("use of the compute stream") == 0
            assert (steps.races, steps.selected) == (set(), {DEVICE.index})
        assert by_node.most("blocking copy") == 0
        assert by_node.most("host wait") <= 2 * BUCKETS + 2  # send, all-gather; NaN flag, sketch
        assert by_rank.most("host wait") <= 6  # not one for each peer


def funneled() -> None:
    """Report which optimizers can be made, when only the main thread may call MPI."""
    os.environ["MPI4PY_RC_THREAD_LEVEL"] = "funneled"
    gpu, found, rank = SimulatedGPU(), {}, find_transport(60).rank

    def start(name: str, method: Any, is_on_gpu: bool = True, **options: Any) -> None:
        model, inner = model_and_optimizer(gpu, [(8, 8)])
        if not is_on_gpu:
            inner = torch.optim.SGD((model := torch.nn.Linear(8, 8)).parameters(), lr=0.1)
        try:
            ConsensusOptimizer(inner, method, model=model, broadcast=False, timeout=60, **options)
            found[name] = "starts"
        except RuntimeError as error:
            found[name] = str(error)

    start("refused", quantized_gradients())
    start("refused in one node", quantized_gradients(), replica_size=2)
    start("on the CPU", quantized_gradients(), is_on_gpu=False)
    start("rounds", streaming())
    start("rounds of a node", streaming(), replica_size=2)
    with torch.autograd.set_multithreading_enabled(False):
        start("autograd in this thread", quantized_gradients())
    vars(node_backend)["machine"] = lambda: str(os.getpid())
    start("refused in a worker of two machines", streaming(), replica_size=2)
    report(rank, found)


@pytest.mark.mpi
def test_mpi_that_autograds_thread_may_not_call_is_refused_at_the_start() -> None:
    for found in launch("mpirun", 2, __name__, ["funneled"]):
        assert len(found) == 7
        for name, text in found.items():
            assert ("MPI_THREAD_FUNNELED" if "refused" in name else "starts") in text, name


def as_a_member(rank: int) -> Steps:
    gpu, transport = SimulatedGPU(), MemberTransport(rank, 2, 60)
    transport._groups["cpu"] = dist.group.WORLD  # gloo alone, as with several GPUs in a node
    time_host_messages(gpu, transport, LATENCY, NETWORK)
    model, inner = model_and_optimizer(gpu, [(96, 64)])
    optimizer = ConsensusOptimizer(inner, streaming(), model=model, transport=transport)
    return train(gpu, partial(gpu.run, STEP, model), [optimizer])


def test_the_transport_of_elastic_jobs_is_staged_too() -> None:
    for steps in run_ranks(2, as_a_member):
        assert STEP <= steps.seconds <= 1.05 * STEP
        assert steps.most("blocking copy") == steps.most("use of the compute stream") == 0
        assert not steps.races


if __name__ == "__main__":
    funneled() if sys.argv[1] == "funneled" else main(sys.argv[1])
