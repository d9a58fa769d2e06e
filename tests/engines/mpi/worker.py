"""What each rank runs in the tests of MPI: named checks in one job.

    mpirun -n 4 python -m tests.engines.mpi.worker CHECK [CHECK ...]

A check is a function here or in transport.py. It returns what happened beside what should have;
test_mpi.py compares, and says why.
"""

import gc
import os
import sys
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from consensus_opt import (
    ConsensusOptimizer,
    StackedTransport,
    gossip_sgd,
    local_sgd,
    quantized_gradients,
)
from consensus_opt.backends import node
from consensus_opt.backends.detect import find_transport
from consensus_opt.backends.replicas import group_into_workers
from consensus_opt.integrations.environment import init_process_group
from consensus_opt.integrations.mpi import MPITransport
from consensus_opt.topology import topology
from tests.engines import replicas
from tests.engines.mpi import transport as mpi_transport
from tests.engines.mpi.methods import METHODS
from tests.engines.mpi.rank import RANK, SIZE, TIMEOUT, WORLD, error_of, sgd
from tests.support import parity, quantized, streamed, uneven
from tests.support.launchers import Checks, attempt, report
from tests.support.problems import flat, mlp, random_rows, train
from tests.support.topologies import exchange

CHECKS = Checks()
UNEVEN = ("local_sgd_2", "ring", "one_peer")


def main(names: list[str]) -> None:
    torch.set_num_threads(1)
    checks = {**mpi_transport.CHECKS, **CHECKS}
    report(RANK, {name: attempt(checks[name]) for name in names})
    end_with_rounds_in_flight()


def end_with_rounds_in_flight() -> None:
    """Rank 0 is late; the others call Finalize or leave it to mpi4py, without their optimizers."""

    def connect(**options: Any) -> Any:
        return group_into_workers(MPITransport(**options), 2 if SIZE == 4 else None, RANK)

    streamed.in_flight(connect, lambda: time.sleep(RANK == 0))
    gc.collect()
    if RANK % 2:
        MPI.Finalize()


# ---------------------------------------------------------------------------- training


@CHECKS.add
def streams() -> list[Tensor]:
    replicas.resumes_as_simulated(ConsensusOptimizer, RANK, SIZE, "in the background")
    return streamed.whole_and_resumed(ConsensusOptimizer, RANK)


@CHECKS.add
def trajectories() -> dict[str, Tensor]:
    return {name: parity.train_rank(RANK, name) for name in METHODS[SIZE]}


@CHECKS.add
def two_optimizers() -> list[tuple[Tensor, Tensor]]:
    """Two models trained in turns, and each of them trained alone."""

    def build(seed: int) -> tuple[nn.Module, ConsensusOptimizer]:
        model = mlp(seed)
        return model, ConsensusOptimizer(sgd(model), methods[seed], timeout=TIMEOUT)

    methods = [gossip_sgd("ring"), local_sgd(2)]
    pairs = [build(0), build(1)]
    for step in range(6):
        for model, optimizer in pairs:
            train(model, optimizer, [step], RANK)
    alone = [build(0), build(1)]
    for model, optimizer in alone:
        train(model, optimizer, range(6), RANK)
    return [(flat(a), flat(b)) for (a, _), (b, _) in zip(pairs, alone, strict=True)]


@CHECKS.add
def bytes_sent() -> dict[str, int]:
    counts = {}
    for name, method in {"ring": gossip_sgd("ring"), "mean": local_sgd(1)}.items():
        for dtype in (torch.float32, torch.bfloat16):
            model = mlp().to(dtype)
            optimizer = ConsensusOptimizer(sgd(model), method, timeout=TIMEOUT)
            optimizer.step()
            counts[f"{name} {str(dtype)[6:]}"] = optimizer.bytes_sent
    return {**counts, "elements": flat(mlp()).numel()}


@CHECKS.add
def other_model_on_rank_1() -> list[str]:
    def wrap(model: nn.Module) -> None:
        ConsensusOptimizer(sgd(model), local_sgd(1), timeout=TIMEOUT)

    layers = [nn.Linear(4, 4), nn.Linear(4, 2)]
    more = [*layers, nn.Linear(2, 2)] if RANK == 1 else layers
    other_order = layers[::-1] if RANK == 1 else layers
    return [error_of(lambda m=m: wrap(nn.ModuleList(m))) for m in (more, other_order)]


@CHECKS.add
def unusual_strides() -> list[tuple[Tensor, Tensor, bool]]:
    def make(rank: int) -> list[nn.Parameter]:
        a, b, c, d = (random_rows(4, 48, seed=k)[rank] for k in range(4))
        return [
            nn.Parameter(a.view(1, 48, 1)),
            nn.Parameter(b.view(2, 3, 4, 2).to(memory_format=torch.channels_last)),
            nn.Parameter(c.view(6, 8).t()),
            nn.Parameter(d[::2]),
        ]

    mine = make(RANK)
    strides = [p.stride() for p in mine]
    inner = torch.optim.SGD(mine, lr=0.0)
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring"), broadcast=False, timeout=TIMEOUT)
    optimizer.step()
    results = []
    for k, parameter in enumerate(mine):
        rows = torch.stack([make(rank)[k].detach().reshape(-1) for rank in range(SIZE)])
        exchange(StackedTransport(SIZE), rows, topology("ring").mixing(SIZE, 0))
        kept = parameter.stride() == strides[k] or k == 3
        results.append((parameter.detach().reshape(-1), rows[RANK], kept))
    return results


@CHECKS.add
def world_in_another_thread() -> tuple[Tensor, Tensor, set[int]]:
    """Train while a thread of the user sums over COMM_WORLD; and train alone."""
    sums, stop = set[int](), 40

    def add() -> None:
        for _ in range(stop):
            sums.add(WORLD.allreduce(RANK))

    user = threading.Thread(target=add)
    user.start()
    busy = parity.train_rank(RANK, "ring_twice")
    user.join(TIMEOUT)
    return busy, parity.train_rank(RANK, "ring_twice"), sums


class Images(Dataset[Tensor]):
    """A data set that holds an optimizer, as user code sometimes does."""

    def __init__(self, optimizer: ConsensusOptimizer) -> None:
        self.optimizer = optimizer

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> Tensor:
        return torch.ones(3)


@CHECKS.add
def forked_data_loader() -> tuple[Tensor, Tensor]:
    """Processes that were forked beside a transport end; then the ranks still average."""
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), local_sgd(1), timeout=TIMEOUT)
    images = Images(optimizer)
    assert len(list(DataLoader(images, num_workers=2, multiprocessing_context="fork"))) == 4
    child = os.fork()
    if child == 0:
        del optimizer, images  # frees nothing that the parent has
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    train(model, optimizer, [0], RANK)
    return flat(model), optimizer.transport.gather(flat(model))


# ---------------------------------------------------------------------------- replica_size


@CHECKS.add
def workers_of_two_ranks() -> None:
    in_pairs = partial(ConsensusOptimizer, replica_size=2, timeout=TIMEOUT)
    replicas.follows_a_plain_loop(in_pairs, RANK)
    replicas.starts_from_rank_0(in_pairs, RANK)
    replicas.agrees_on_overflow(in_pairs, RANK)
    replicas.averages_what_is_left_in_step(in_pairs, RANK)
    with tempfile.TemporaryDirectory() as folder:
        replicas.resumes_a_round_in_flight(in_pairs, RANK, Path(WORLD.bcast(folder)))
        WORLD.Barrier()
    ends = WORLD.allgather(streamed.whole_and_resumed(in_pairs, RANK // 2))
    streamed.assert_linear(ends[::2])
    replicas.names_mistakes(in_pairs, RANK)


@CHECKS.add
def quantized_gradients_follow_their_reference() -> None:
    def wrap(model: Any, inner: Any, /, **options: Any) -> Any:
        return model, ConsensusOptimizer(inner, quantized_gradients(), timeout=TIMEOUT, **options)

    quantized.follows_the_reference(wrap, RANK, 4, 1)
    quantized.follows_the_reference(partial(wrap, replica_size=2), RANK, 2, 2)
    quantized.resumes_bitwise(wrap, RANK)
    quantized.finds_a_load_on_one_rank(lambda model, inner: wrap(model, inner, model=model), RANK)
    quantized.keeps_habits(wrap, RANK, WORLD.allgather)


@CHECKS.add
def operations_of_a_step() -> dict[str, list[str]]:
    calls = mpi_transport.Recorder.calls
    world = MPITransport(mpi_transport.Recorder(WORLD), timeout=TIMEOUT)
    wrap = partial(ConsensusOptimizer, transport=group_into_workers(world, 2, RANK))
    seen = replicas.operations_of_a_step(wrap, RANK, calls)
    return {phase: [name for name, _ in made] for phase, made in seen.items()}


@CHECKS.add
def ranks_mapped_by_node() -> None:
    """With the local ranks that ``mpirun --map-by node`` gives; then as on four machines."""
    by_node = partial(ConsensusOptimizer, replica_size="node", timeout=TIMEOUT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OMPI_COMM_WORLD_LOCAL_RANK", str(RANK // 2))
        replicas.follows_a_plain_loop(by_node, RANK, [(0, 2), (1, 3)])
        patch.setattr(node, "machine", lambda: str(RANK))
        replicas.follows_a_plain_loop(by_node, RANK, [(0, 2), (1, 3)], MPITransport)
        patch.setenv("OMPI_COMM_WORLD_LOCAL_RANK", str(RANK % 3))
        assert "different numbers of ranks, [1, 3]" in error_of(
            lambda: by_node(sgd(mlp()), local_sgd(1))
        )


# ---------------------------------------------------------------------------- uneven data


@CHECKS.add
def uneven_data() -> dict[str, Any]:
    """What each of these methods does where ranks have different numbers of batches."""
    batches = uneven.BATCHES["all at different steps"]
    return {
        **{name: uneven.train_uneven(RANK, name, batches, timeout=TIMEOUT) for name in UNEVEN},
        "stop": uneven.stop_with_the_first(RANK, 1, batches)["stopped"],
    }


# ---------------------------------------------------------------------------- the process


@CHECKS.add
def thread_level() -> dict[str, Any]:
    """The level, the threads that a transport starts, and its calls from another thread."""
    tasks = len(os.listdir("/proc/self/task"))
    transport = MPITransport(timeout=TIMEOUT)
    row = torch.full((8,), float(RANK))
    exchange(transport, row, topology("ring").mixing(SIZE, 0))
    transport.mean(row)
    tasks = len(os.listdir("/proc/self/task")) - tasks
    errors: list[str] = []
    for call in (lambda: transport.mean(torch.zeros(8)), lambda: MPITransport(timeout=TIMEOUT)):
        other = threading.Thread(target=lambda c=call: errors.append(error_of(c)))
        other.start()
        other.join(TIMEOUT)
    return {
        "level": MPI.Query_thread(),
        "threads started": tasks,
        "mean": row.tolist(),
        "errors": errors,
    }


@CHECKS.add
def found() -> dict[str, str]:
    """What transport=None means as torch.distributed comes and goes."""
    seen = {"mpirun": repr(find_transport(TIMEOUT))}
    init_process_group(timeout=TIMEOUT)
    seen["both"] = repr(both := find_transport(None))
    assert both.timeout == TIMEOUT
    ring = torch.tensor([float(RANK)])
    dist.all_reduce(ring)
    seen["sum"] = str(ring.item())
    dist.destroy_process_group()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    seen["alone in torch"] = error_of(lambda: find_transport(TIMEOUT))
    dist.destroy_process_group()
    return seen


@CHECKS.add
def wrong_address() -> str:
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="9" if RANK else "0")
    if RANK == 0:
        return "nothing"
    return error_of(lambda: init_process_group(timeout=2.0))


@CHECKS.add
def hook() -> tuple[bool, bool]:
    """Whether a transport puts a hook in place, and whether it does so once."""
    before = sys.excepthook
    MPITransport()
    first = sys.excepthook
    MPITransport()
    return first is not before, sys.excepthook is first


if __name__ == "__main__":
    main(sys.argv[1:])
