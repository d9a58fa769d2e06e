"""A save over an earlier one leaves one whole checkpoint, and a load never mixes the two."""

import shutil
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import ConsensusOptimizer, checkpoint, local_sgd
from consensus_opt.integrations import fsdp
from tests.support.disks import (
    DAMAGES,
    MOUNTS,
    before_each_change,
    contents_of,
    damaged,
    full_disk,
    hidden_in,
    killed_copies,
    mount,
)
from tests.support.harness import run_ranks


def holding(value: float) -> tuple[nn.Linear, ConsensusOptimizer]:
    model = nn.Linear(50, 50)
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(9), timeout=30)
    optimizer.connect()
    nn.init.constant_(model.weight, value)
    return model, optimizer


def loaded(folder: Path) -> float:
    model, optimizer = holding(-1)
    checkpoint.load(folder, model, optimizer)
    return model.weight[0, 0].item()


def save_over(rank: int, folder: Path) -> None:
    shared, local = folder / "shared", folder / f"disk {rank}"
    state = checkpoint.save(shared, *holding(rank))
    before = contents_of(shared)
    model, optimizer = holding(10 + rank)
    with full_disk(5000) if rank else nullcontext(), pytest.raises(RuntimeError, match="too large"):
        checkpoint.save(shared, model, optimizer)
    dist.barrier()
    assert contents_of(shared) == before

    own = state / f"worker-{rank}-of-2.pt"
    checkpoint.save(shared, model, optimizer)
    on_disk = checkpoint.save(local, model, optimizer)
    assert loaded(shared) == loaded(local) == 10 + rank
    with mount(MOUNTS["a bucket"]):
        for place in shared, local:
            checkpoint.save(place, *holding(20 + rank))
            assert (loaded(place), hidden_in(place)) == (20 + rank, [])
    for damage in DAMAGES.values():
        with (
            damaged(own, damage, rank == 1),
            pytest.raises(RuntimeError, match=r"1-of-2\.pt is damaged"),
        ):
            loaded(shared)
    for place in state, on_disk:
        if rank:
            (place / own.name).write_bytes(before[own] or b"")
        with pytest.raises(RuntimeError, match="2 different saves"):
            loaded(place.parent)


def test_a_full_disk_keeps_the_earlier_checkpoint_and_mixed_files_are_refused(
    tmp_path: Path,
) -> None:
    run_ranks(2, save_over, tmp_path)
    model = nn.Linear(50, 50)
    model.bias.allreduce = False  # an expert, which one worker cannot take over from two
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(9))
    with pytest.raises(RuntimeError, match="each rank has its own experts"):
        checkpoint.load(tmp_path / "disk 0", model, optimizer)
    shared = tmp_path / "shared"
    with pytest.raises(RuntimeError, match="2 different saves"):
        checkpoint.members(shared)
    shutil.copy(*tmp_path.glob("disk 0/*/mean.pt"), *shared.iterdir())
    with pytest.raises(RuntimeError, match="2 different saves"):
        loaded(shared)
    state = checkpoint.save(shared, *holding(7))  # one worker saves over two
    assert [each.name for each in state.glob("worker-*")] == ["worker-0-of-1.pt"]


def save_replicas_over(rank: int, root: Path) -> None:
    folder = root / "run"
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard"))
    model = nn.Linear(50, 50)
    fully_shard(model, mesh=mesh["shard"])
    optimizer = fsdp.consensus(model, torch.optim.SGD(model.parameters()), local_sgd(9), mesh)
    optimizer.connect()

    def save(value: int, place: Path = folder) -> None:
        nn.init.constant_(model.weight, value + rank / 2)
        fsdp.save(place, model, optimizer)

    def load(place: Path = folder) -> float:
        fsdp.load(place, model, optimizer)
        return model.weight.to_local()[0, 0].item() - rank / 2

    for kind in "ordinary", "a bucket":
        with mount(MOUNTS[kind]):
            save(1)
            with before_each_change(folder, root / f"{kind} {rank}"):
                save(2)
        dist.barrier()
        # Only the rank that replaces the files has seen the folder change.
        copies = max((killed_copies(root / f"{kind} {each}") for each in range(2)), key=len)
        values = list(map(load, copies))
        assert values == sorted(values)
        for place, value in zip(copies[1::4], values[1::4], strict=True):
            with full_disk(5000) if rank else nullcontext(), pytest.raises(RuntimeError):
                save(3, place)
            assert (load(place), hidden_in(place)) == (value, [])
        assert values[-1] == 2

    for name, damage in product(["__0_0.distcp", ".metadata", "mark"], DAMAGES.values()):
        naming = pytest.raises(RuntimeError, match=f"replica_1/{name} is damaged")
        with damaged(folder / "replica_1" / name, damage, rank == 1), naming:
            load()

    if rank == 1:  # release 0.7.0 was killed after replica 0 had replaced its folder
        (folder / "replica_1").rename(folder / ".replica_1.draft")
        (folder / "replica_0" / "notes.txt").touch(0o600)
        (folder / "replica_0" / "__0_0.distcp").chmod(0o600)
    assert load() == 2
    save(3)
    assert (folder / "replica_0" / "__0_0.distcp").stat().st_mode & 0o777 == 0o600
    assert (folder / "replica_0" / "notes.txt").exists()
    assert (load(), hidden_in(folder)) == (3, [])
    dist.barrier()  # no rank may begin the next save while the other one lists the folder

    with optimizer.join():
        if rank == 0:
            optimizer.step()
            save(4)
    with pytest.warns(match="replica_1 is of another save") if rank else nullcontext():
        assert load() == 4 - rank / 2


def test_sharded_replicas_load_one_save_wherever_the_next_has_failed(tmp_path: Path) -> None:
    run_ranks(2, save_replicas_over, tmp_path)
