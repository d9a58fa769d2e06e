"""What each rank runs in the tests of MPI's transport.

A check returns what happened beside what should have; test_mpi.py compares, and says why.
"""

import weakref
from typing import Any, ClassVar

import torch
from mpi4py import MPI
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, StackedTransport, gossip_sgd, local_sgd
from consensus_opt.backends.mpi.runtime import is_gpu_aware
from consensus_opt.integrations.mpi import MPITransport
from consensus_opt.topology import topology
from tests.engines.mpi.rank import RANK, SIZE, TIMEOUT, WORLD, error_of, sgd
from tests.support.launchers import Checks
from tests.support.problems import random_rows
from tests.support.topologies import exchange

CHECKS = Checks()
DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)


class Recorder(MPI.Intracomm):
    """A communicator that notes the calls with data, and how many elements each one has.

    Its duplicates and parts note in the same place.
    """

    calls: ClassVar[list[tuple[str, int]]] = []

    def Split(self, *how: Any) -> Recorder:
        return Recorder(super().Split(*how))

    def Isend(self, buffer: Any, *where: Any) -> MPI.Request:
        return self._noted("Isend", buffer, super().Isend(buffer, *where))

    def Irecv(self, buffer: Any, *where: Any) -> MPI.Request:
        return self._noted("Irecv", buffer, super().Irecv(buffer, *where))

    def Ibcast(self, buffer: Any, *where: Any) -> MPI.Request:
        return self._noted("Ibcast", buffer, super().Ibcast(buffer, *where))

    def Iallreduce(self, send: Any, receive: Any) -> MPI.Request:  # type: ignore[override]
        name = "Iallreduce in place" if send is MPI.IN_PLACE else "Iallreduce"
        return self._noted(name, receive, super().Iallreduce(send, receive))

    def Iallgather(self, send: Any, receive: Any) -> MPI.Request:
        return self._noted("Iallgather", receive, super().Iallgather(send, receive))

    def _noted(self, name: str, buffer: Any, request: MPI.Request) -> MPI.Request:
        array = buffer[0] if isinstance(buffer, list) else buffer
        self.calls.append((name, array.size if hasattr(array, "size") else len(array)))
        return request


class Staging(MPITransport):
    """Lets everything through host memory, as if the tensors here lay on a GPU."""

    def _posts_from_host(self, tensor: Tensor) -> bool:
        return True


def compare(transport: MPITransport, width: int = 1003) -> list[str]:
    """The operations whose result is not that of StackedTransport, in every dtype."""
    odd = []
    rank, n = transport.rank, transport.size
    for dtype in DTYPES:
        rows = random_rows(n, width, dtype=dtype)
        for name in ("complete", "ring", "one_peer_exponential", "base2"):
            mixing = topology(name).mixing(n, 1)
            mine, stacked = rows[rank].clone(), rows.clone()
            exchange(transport, mine, mixing)
            exchange(StackedTransport(n), stacked, mixing)
            odd += [] if torch.equal(mine, stacked[rank]) else [f"{name} {dtype}"]
        mine = rows[rank].clone()
        transport.mean(mine)
        bound = 4 * torch.finfo(dtype).eps
        close = torch.allclose(mine.double(), rows.double().mean(0), rtol=bound, atol=bound)
        odd += [] if close else [f"mean {dtype}"]
        same = transport.gather(mine.view(torch.uint8))
        odd += [] if bool((same == same[0]).all()) else [f"bits of the mean {dtype}"]
    for dtype in (*DTYPES, torch.int64, torch.bool):
        rows = (random_rows(n, width) * 3).to(dtype)
        mine = rows[rank].clone()
        odd += [] if torch.equal(transport.gather(mine), rows) else [f"gather {dtype}"]
        transport.broadcast(mine, n - 1)
        odd += [] if torch.equal(mine, rows[-1]) else [f"broadcast {dtype}"]
    return odd


@CHECKS.add
def operations() -> list[str]:
    return compare(MPITransport(timeout=TIMEOUT)) + compare(MPITransport(bucket_bytes=512), 771)


@CHECKS.add
def small_buckets() -> dict[str, int]:
    """The largest message of each kind, where a model of 19 kB travels in buckets of 1000 bytes."""
    Recorder.calls.clear()
    transport = MPITransport(Recorder(WORLD), bucket_bytes=1000, timeout=TIMEOUT)
    torch.manual_seed(RANK)  # only a model in which the ranks differ is broadcast
    for method in (gossip_sgd("ring"), local_sgd(1)):
        ConsensusOptimizer(sgd(nn.Linear(80, 60)), method, transport=transport).step()
    largest: dict[str, int] = {}
    for name, count in Recorder.calls:
        largest[name] = max(count, largest.get(name, 0))
    return largest


@CHECKS.add
def sums() -> dict[int, tuple[list[str], bool]]:
    """For each number of ranks, the calls of a large sum, and whether it equals MPI's in place."""
    seen = {}
    for first in range(2, SIZE + 1):
        comm = Recorder(WORLD).Split(first > RANK)
        transport = MPITransport(comm, timeout=TIMEOUT)
        ours = random_rows(SIZE, 100_003)[RANK]
        theirs = ours.clone()
        comm.Iallreduce(MPI.IN_PLACE, theirs.numpy()).Wait()
        with torch.inference_mode():  # as in an evaluation, whose scratch buffers are reused
            transport.mean(ours.clone())
        Recorder.calls.clear()
        transport.start_sum(ours).wait()
        seen[comm.size] = [name for name, _ in Recorder.calls], torch.equal(ours, theirs)
    return seen


@CHECKS.add
def abandoned_sum() -> bool:
    """Whether the tensor lives on, into which MPI may still write."""
    transport, values = MPITransport(timeout=TIMEOUT), torch.ones(1000)
    reference = weakref.ref(values)
    transport.start_sum(values)
    del values
    transport.mean(torch.ones(1000))
    return reference() is not None


@CHECKS.add
def staged() -> tuple[list[str], bool]:
    return compare(Staging(timeout=TIMEOUT)), is_gpu_aware()


@CHECKS.add
def four_megabytes_both_ways() -> bool:
    transport = MPITransport(timeout=TIMEOUT)
    rows = random_rows(SIZE, 1 << 20)  # far above the size up to which MPI sends ahead
    mine = rows[RANK].clone()
    exchange(transport, mine, topology("ring").mixing(SIZE, 0))
    exchange(StackedTransport(SIZE), rows, topology("ring").mixing(SIZE, 0))
    return torch.equal(mine, rows[RANK])


@CHECKS.add
def communicators() -> dict[str, Any]:
    half = WORLD.Split(RANK % 2, -RANK)  # ranks count backwards in it
    transport = MPITransport(half)
    row = torch.tensor([float(RANK)])
    members = transport.gather(row).flatten().tolist()
    empty = WORLD.Split(0 if RANK else MPI.UNDEFINED)
    between = half.Create_intercomm(0, WORLD, SIZE - 1 if RANK % 2 == 0 else SIZE - 2, 5)
    return {
        "members": members,
        "repr": repr(transport),
        "null": "nothing" if RANK else error_of(lambda: MPITransport(empty)),
        "inter": error_of(lambda: MPITransport(between)),
        "bucket_bytes": error_of(lambda: MPITransport(bucket_bytes=0)),
        "timeout": error_of(lambda: MPITransport(timeout=0)),
        "kind": error_of(lambda: MPITransport("world")),  # type: ignore[arg-type]
    }


@CHECKS.add
def handles() -> set[int]:
    """The communicators of transports that come and go; there are few thousand at a time."""
    return {MPITransport(timeout=TIMEOUT)._comm.py2f() for _ in range(100)}
