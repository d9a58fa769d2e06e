"""Groups of the package's own come about whatever groups the user's program has made before."""

import gc
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import distributed_c10d

from consensus_opt import ConsensusOptimizer, PeerError, gossip_sgd, local_sgd
from consensus_opt.backends import process_groups
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.patching import patched
from tests.support.harness import run_ranks


def averaged(transport: TorchTransport | None = None, gossip: bool = False) -> float:
    """What 1 + the rank becomes in a round."""
    parameter = nn.Parameter(torch.tensor([1.0 + dist.get_rank()]))
    method = gossip_sgd("ring") if gossip else local_sgd(1)
    optimizer = ConsensusOptimizer(
        torch.optim.SGD([parameter]), method, transport=transport, broadcast=False, timeout=20
    )
    optimizer.step()
    return parameter.item()


def inherit_timeouts() -> None:
    """Our groups wait as long as the user's, also the one in which DDP averages a worker."""
    patient = dist.new_group(timeout=timedelta(hours=3))
    assert TorchTransport(patient).timeout == 3 * 3600
    for size in 1, 3:
        model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), process_group=patient)
        inner = torch.optim.SGD(model.parameters())
        optimizer = ConsensusOptimizer(inner, local_sgd(1), model=model, replica_size=size)
        assert {level.timeout for level in optimizer.transport.levels()} == {3 * 3600}
    of_ddp = optimizer.transport.inside.group._get_backend(torch.device("cpu"))
    assert of_ddp.options._timeout == timedelta(hours=3)


def inherit_the_gpu() -> None:
    """Without it NCCL would guess one; gloo takes the number of a GPU that is not there."""
    world, gpu = dist.group.WORLD, torch.device("cuda", 5)
    assert TorchTransport()._group.bound_device_id is None
    with patched(world, bound_device_id=gpu):
        inside, across = process_groups.of_replica(1)
        groups = world, inside, across, TorchTransport(across)._group
        assert [group.bound_device_id for group in groups] == [gpu] * 4


def pair_first(rank: int) -> list[float]:
    """Ranks 0 and 1 train alone, then all do; rank 2 makes groups of its own meanwhile."""
    inherit_timeouts()  # first, as torch needs all ranks to have made equally many groups
    pair = dist.new_group([0, 1])
    found = []
    if rank < 2:
        found.append(averaged(TorchTransport(pair, timeout=20), gossip=True))
        found.append(averaged(TorchTransport(pair, timeout=20)))
    else:
        for _ in range(3):
            dist.new_group([2], use_local_synchronization=True)
    found.append(averaged())
    found.append(averaged())
    inherit_the_gpu()
    return found


def test_ranks_that_have_made_other_groups_before_find_each_other_and_keep_settings() -> None:
    assert run_ranks(3, pair_first) == [[1.5, 1.5, 2.0, 2.0], [1.5, 1.5, 2.0, 2.0], [2.0, 2.0]]


def come_late(rank: int) -> str:
    dist.barrier()  # some start later than others
    if rank == 1:
        time.sleep(4)
        return ""
    with pytest.raises(PeerError) as caught:
        averaged(TorchTransport(timeout=2))
    assert caught.value.ranks == (1,)
    return str(caught.value)


def test_who_does_not_come_is_named() -> None:
    first, _, third = run_ranks(3, come_late)
    assert first.startswith("rank 0 waited 2 s for rank 1 to join a process group of 3 ranks")
    assert third.startswith("rank 2 waited 2 s for rank 1 to join")


def fail_and_end(rank: int) -> bool:
    transport = TorchTransport(timeout=3)
    dist.barrier()  # a group that closes while another rank joins it is another failure
    transport.abandon()
    assert averaged() == 1.5
    dist.destroy_process_group()
    return dist.is_initialized()


def test_the_program_can_end_in_order_after_a_failure() -> None:
    assert run_ranks(2, fail_and_end) == [False, False]


def train_again_and_again(rank: int) -> list[tuple[int, int, int]]:
    """Files, threads and groups after each training, the last but one of which fails."""
    seen = []
    for run in range(6):
        averaged(gossip=run % 2 == 1)
        if run == 4:
            transport = TorchTransport(timeout=20)
            transport.abandon()
            del transport
        gc.collect()
        ours = Path("/proc/self")
        groups = len(distributed_c10d._world.pg_map)
        seen.append((len([*(ours / "fd").iterdir()]), len([*(ours / "task").iterdir()]), groups))
    return seen


def test_an_optimizer_that_nobody_holds_any_more_leaves_no_files_threads_or_groups() -> None:
    for seen in run_ranks(3, train_again_and_again):
        spread = [max(counts) - min(counts) for counts in zip(*seen, strict=True)]
        assert all(most < len(seen) - 1 for most in spread), seen  # each would leave some
