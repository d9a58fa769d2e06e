"""A save over an earlier one leaves one whole checkpoint, and a load never mixes the two."""

from __future__ import annotations

import shutil
from contextlib import nullcontext
from itertools import count, product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import ConsensusOptimizer, checkpoint, local_sgd
from consensus_opt.integrations import fsdp
from tests.support.disks import before_each_change, contents_of, full_disk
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


def test_a_kill_at_any_point_leaves_the_earlier_or_the_new_checkpoint(tmp_path: Path) -> None:
    state = checkpoint.save(tmp_path / "run", *holding(1))
    (state / "notes.txt").write_text("the user's")
    with before_each_change(tmp_path / "run", tmp_path / "killed"):
        checkpoint.save(tmp_path / "run", *holding(2))
    killed = sorted((tmp_path / "killed").iterdir(), key=lambda each: int(each.name))
    values = list(map(loaded, killed))
    assert values == sorted(values)
    assert set(values) == {1, 2}
    for folder in killed:
        state = checkpoint.save(folder, *holding(3))
        assert list(folder.iterdir()) == [state]
        assert (state / "notes.txt").read_text() == "the user's"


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
    for place in state, on_disk:
        if rank:
            (place / own.name).write_bytes(before[own] or b"")
        with pytest.raises(RuntimeError, match="2 different saves"):
            loaded(place.parent)


def test_a_full_disk_keeps_the_earlier_checkpoint_and_mixed_files_are_refused(
    tmp_path: Path,
) -> None:
    run_ranks(2, save_over, tmp_path)
    shared = tmp_path / "shared"
    with pytest.raises(RuntimeError, match="2 different saves"):
        checkpoint.members(shared)
    shutil.copy(*tmp_path.glob("disk 0/*/mean.pt"), *shared.iterdir())
    with pytest.raises(RuntimeError, match="2 different saves"):
        loaded(shared)
    state = checkpoint.save(shared, *holding(7))  # one worker saves over two
    assert [each.name for each in state.glob("worker-*")] == ["worker-0-of-1.pt"]


def save_replicas_over(rank: int, folder: Path) -> None:
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard"))
    model = nn.Linear(50, 50)
    fully_shard(model, mesh=mesh["shard"])
    optimizer = fsdp.consensus(model, torch.optim.SGD(model.parameters()), local_sgd(9), mesh)
    optimizer.connect()

    def save(value: int) -> None:
        nn.init.constant_(model.weight, value + rank / 2)
        fsdp.save(folder, model, optimizer)

    def load() -> float:
        fsdp.load(folder, model, optimizer)
        return model.weight.to_local()[0, 0].item() - rank / 2

    def save_until(renames: int) -> None:
        calls, rename = count(), Path.rename

        def interrupted(source: Path, target: Any) -> Path:
            if next(calls) == renames:
                raise OSError("killed")
            return rename(source, target)

        with patch.object(Path, "rename", interrupted):
            save(2)

    for dying, renames in product(range(2), range(4)):  # the first rename is torch's
        save(1)
        with pytest.raises(RuntimeError, match="killed"):
            save_until(renames if rank == dying else -1)
        expected = 2 if dying and renames else 1
        assert load() == expected
        with full_disk(5000) if rank else nullcontext(), pytest.raises(RuntimeError):
            save(3)
        assert load() == expected
        assert sorted(each.name for each in folder.iterdir()) == ["replica_0", "replica_1"]
        dist.barrier()  # no rank may begin the next save while the other one lists the folder

    with optimizer.join():
        if rank == 0:
            optimizer.step()
            save(4)
    with pytest.warns(match="replica_1 is of another save") if rank else nullcontext():
        assert load() == 4 - rank / 2


def test_sharded_replicas_load_one_save_wherever_the_next_has_failed(tmp_path: Path) -> None:
    run_ranks(2, save_replicas_over, tmp_path)
