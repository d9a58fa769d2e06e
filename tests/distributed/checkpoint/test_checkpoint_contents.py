"""What ``checkpoint.save`` wrote, ``load`` reads; and a frozen base is written once."""

import copy
import itertools
from argparse import Namespace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, checkpoint, local_sgd
from tests.support.harness import run_ranks
from tests.support.problems import same

BASE = 500 * 500 * 4


class Tuned(nn.Module):
    """A frozen base under two names, layers that train, and a moving average of one."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.base = self.tied = nn.Linear(500, 500).requires_grad_(False)
        self.early, self.late, self.head = (nn.Linear(500, 1) for _ in range(3))
        self.ema = copy.deepcopy(self.head).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        return sum(layer(self.base(x)) for layer in (self.early, self.late, self.head))


def wrap(model: nn.Module, **options: Any) -> ConsensusOptimizer:
    inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    return ConsensusOptimizer(inner, local_sgd(3), model=model, timeout=30, **options)


def values(model: nn.Module) -> list[Tensor]:
    return [value.clone() for value in model.state_dict().values()]


def copies_of_the_base(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*.pt")) // BASE


def fine_tune(rank: int, folder: Path) -> tuple[list[Tensor], list[Tensor]]:
    """Save on a shared disk and on the disks of two nodes; return the own and the mean model."""
    optimizer = wrap(model := Tuned(seed=0))
    torch.manual_seed(rank)
    for step in range(5):
        model.early.requires_grad_(step < 2)  # frozen before the round: alike, but trained
        model.late.requires_grad_(step < 4)  # frozen after it: each worker's own
        optimizer.zero_grad()
        model(torch.randn(2, 500)).square().mean().backward()
        optimizer.step()
        model.ema.weight.lerp_(model.head.weight.detach(), 0.5)
    for place in folder / "shared", folder / f"node {min(rank, 1)}":
        checkpoint.save(place, model, optimizer)
        model.base.weight.add_(1.0)  # files of the first save are outdated
        checkpoint.save(place, model, optimizer)
        checkpoint.load(place, other := Tuned(seed=1), wrap(other))
        assert same(values(other), values(model))
    checkpoint.save(folder / "shared", model, optimizer)
    own = values(model)
    with optimizer.averaged():
        return own, values(model)


def test_a_frozen_base_is_written_once_on_each_disk_and_nothing_is_lost(tmp_path: Path) -> None:
    own, means = zip(*run_ranks(3, fine_tune, tmp_path), strict=True)
    assert [copies_of_the_base(folder) for folder in tmp_path.iterdir()] == [1, 1, 1]
    shared = tmp_path / "shared"
    assert same([[*member.values()] for member in checkpoint.members(shared)], [*own])
    (mean,) = shared.glob("*/mean.pt")
    assert same([*torch.load(mean, weights_only=True).values()], means[0])
    checkpoint.load(shared, alone := Tuned(seed=2), wrap(alone))
    assert same(values(alone), means[0])
    torch.save(Tuned(seed=3).state_dict(), mean)
    with pytest.raises(RuntimeError, match=r"mean\.pt is missing or was replaced.*'base\.weight'"):
        checkpoint.members(shared)


class Caching(nn.Module):
    """Has buffers that grow, a versioned layer, and names like those that wrappers make."""

    def __init__(self) -> None:
        super().__init__()
        self.bias = nn.Parameter(torch.randn(2))
        self.module = nn.utils.spectral_norm(nn.Linear(2, 2))
        self.register_buffer("seen", torch.zeros(0))
        self.register_buffer("table", None)


def change_wrappers(rank: int, folder: Path) -> None:
    nestings = [
        nn.Sequential,
        lambda net: DDP(nn.Sequential(torch.compile(net, backend="eager"))),
        lambda net: torch.compile(nn.Sequential(DDP(net)), backend="eager"),
    ]
    for before, after in itertools.product(nestings, repeat=2):
        optimizer = wrap(model := before(net := Caching()))
        net.seen, net.table = torch.randn(3) + rank, torch.arange(4)
        checkpoint.save(folder, model, optimizer)
        checkpoint.load(folder, other := after(Caching()), wrap(other))
        assert same(values(other), values(model))
    with pytest.raises(RuntimeError, match="Missing key"):
        checkpoint.load(folder, other := nn.Linear(2, 2), wrap(other))


def refuse_on_one_rank(rank: int, folder: Path) -> None:
    optimizer = wrap(model := nn.Linear(2, 2))
    checkpoint.save(folder, model, optimizer, "older")
    optimizer.param_groups[0]["args"] = Namespace() if rank == 1 else None
    with pytest.raises(TypeError if rank == 1 else RuntimeError, match=r"\['args'\] is a Namesp"):
        checkpoint.save(folder, model, optimizer)
    assert checkpoint.load(folder, model, optimizer) == "older"


def save_workers_of_two_ranks(rank: int, folder: Path) -> None:
    model = DDP(Tuned(seed=0))
    checkpoint.save(folder, model, wrap(model, replica_size=2))
    checkpoint.load(folder, other := DDP(Tuned(seed=1)), wrap(other, replica_size=2))
    assert same(values(other), values(model))
    assert copies_of_the_base(folder) == 1


def test_other_wrappers_and_grown_buffers_load(tmp_path: Path) -> None:
    run_ranks(2, change_wrappers, tmp_path)


def test_what_one_rank_could_not_read_back_is_refused_on_all(tmp_path: Path) -> None:
    run_ranks(2, refuse_on_one_rank, tmp_path)


def test_workers_of_several_ranks_share_one_base(tmp_path: Path) -> None:
    run_ranks(4, save_workers_of_two_ranks, tmp_path)


def test_numpy_values_come_back_as_they_were(tmp_path: Path) -> None:
    optimizer = wrap(model := nn.Linear(2, 2))
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: np.cos(step + 1))
    numbers = [np.float32(0.1), np.int8(3), np.bool_(True), np.str_("a"), np.empty(0), np.eye(2)]
    generators = [np.random.get_state(), np.random.default_rng(0).bit_generator.state]
    extra = [numbers, generators, scheduler.state_dict()]
    with torch.serialization.safe_globals([np.dtype]):
        allowed = {*torch.serialization.get_safe_globals()}
        checkpoint.save(tmp_path, model, optimizer, extra)
        assert {*torch.serialization.get_safe_globals()} == allowed
    loaded = checkpoint.load(tmp_path, model, resumed := wrap(model))
    np.testing.assert_equal(loaded, extra)
    assert [*map(type, loaded[0])] == [*map(type, numbers)]
    assert resumed.param_groups[0]["lr"] == 0.01 * np.cos(1)
    with pytest.raises(TypeError, match="extra is a ndarray"):
        checkpoint.save(tmp_path, model, optimizer, np.array([Namespace()]))


def test_a_state_loads_through_links_and_under_another_name(tmp_path: Path) -> None:
    optimizer = wrap(model := Tuned(seed=0))
    optimizer.step()
    state = checkpoint.save(tmp_path / "run", model, optimizer)
    state.symlink_to(state.rename(tmp_path / "best"))
    (tmp_path / "last").symlink_to(state)
    for name in "run", "best", "last":
        assert checkpoint.latest(tmp_path / name) == 1
        checkpoint.load(tmp_path / name, other := Tuned(seed=1), wrap(other))
        assert same(values(other), values(model))
    with pytest.raises(RuntimeError, match="step-00000002"):
        checkpoint.load(tmp_path / "best", model, optimizer, step=2)
