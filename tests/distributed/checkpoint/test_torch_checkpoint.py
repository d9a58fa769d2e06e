"""torch.distributed.checkpoint saves workers that differ, and its own steps do not count."""

import warnings
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    controlled_streaming,
    diloco,
    gossip_sgd,
    local_sgd,
    streaming,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, same, train
from tests.support.shared_jobs import selected

STEPS, STOP = 7, 4


class Case(NamedTuple):
    """A save after ``stop`` steps, and a load into an optimizer that has taken ``warm`` steps."""

    method: Method
    how: str
    stop: int = STOP
    warm: int = 0
    inner: Any = torch.optim.AdamW


GOSSIP = gossip_sgd("one_peer_exponential", period=3)
OWN_KEYS = {
    "gossip": Case(GOSSIP, "with entry"),
    "through the inner optimizer": Case(GOSSIP, "inner, with entry"),
    "three rounds in flight": Case(controlled_streaming(delay=3, share=0.25), "raw", warm=1),
    "after a waited round": Case(controlled_streaming(), "raw", inner=torch.optim.SGD),
    "at step 0": Case(controlled_streaming(), "with entry", stop=0, warm=3),
    "on a ring, asynchronously": Case(controlled_streaming(topology="ring"), "async", warm=1),
    "converted": Case(controlled_streaming(), "converted"),
    "an outer optimizer": Case(diloco(3), "with entry"),
    "control variates": Case(local_sgd(3, state="control_variates"), "raw", warm=2),
    "in the earlier layout": Case(streaming(), "earlier", warm=1),
    "in that layout, with an outer optimizer": Case(diloco(3), "earlier", warm=3),
    "in that layout, with error feedback": Case(local_sgd(2, compress="int8"), "earlier", warm=4),
    "in that layout, converted": Case(controlled_streaming(), "earlier, converted"),
}
ONE_KEY = {
    "raw": Case(controlled_streaming(), "raw"),
    "warm": Case(controlled_streaming(), "raw", warm=6),
    "flattened": Case(controlled_streaming(), "flattened"),
    "full": Case(controlled_streaming(), "full"),
}


class App:
    """A ``Stateful`` of model and optimizer."""

    def __init__(self, case: Case, seed: int) -> None:
        self.how = case.how
        self.model = mlp(seed)
        inner = case.inner(self.model.parameters(), lr=0.01)
        self.optimizer = ConsensusOptimizer(inner, case.method, model=self.model, timeout=60)
        self.given = inner if "inner" in self.how else self.optimizer
        self.is_raw = self.how not in ("with entry", "inner, with entry", "flattened", "full")
        self.options = StateDictOptions(
            flatten_optimizer_state_dict=self.how == "flattened", full_state_dict=self.how == "full"
        )

    def state_dict(self) -> dict[str, Any]:
        if self.is_raw:
            return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        weights, state = get_state_dict(self.model, self.given, options=self.options)
        entry = {"consensus": self.optimizer.state_dict()["consensus"]}
        return {"model": weights, "optimizer": state} | (entry if "with entry" in self.how else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.is_raw:
            self.model.load_state_dict(state["model"])
            self.optimizer.load_state_dict(state["optimizer"])
            return
        saved = {"model_state_dict": state["model"], "optim_state_dict": state["optimizer"]}
        set_state_dict(self.model, self.given, **saved, options=self.options)
        if "consensus" in state:
            self.optimizer.load_state_dict({"consensus": state["consensus"]})

    def progress(self) -> tuple[Tensor, int, dict[str, float]]:
        return flat(self.model), self.optimizer.clock, self.entry()["memory"]

    def entry(self) -> dict[str, Any]:
        return self.optimizer.state_dict()["consensus"]


def resume(rank: int, case: Case, folder: str, key: str) -> list[Any]:
    """Return a run's progress at the save and at its end, and the same of the resumed run."""
    first = App(case, seed=0)
    train(first.model, first.optimizer, range(case.stop), rank)
    if key == "all":
        first.optimizer.eval()
    state = first.state_dict()
    if "earlier" in case.how:  # a plain dict, of which each value is saved under its own key
        state["optimizer"]["consensus"] = dict(first.entry())
    if case.how == "async":
        dcp.async_save({key: state}, checkpoint_id=folder).result()
    else:
        dcp.save({key: state}, checkpoint_id=folder)
    found = [first.progress()]
    first.optimizer.train()
    train(first.model, first.optimizer, range(case.stop, STEPS), rank)
    found.append(first.progress())

    second = App(case, seed=9)
    train(second.model, second.optimizer, range(case.warm), rank)
    if "converted" in case.how:
        dcp_to_torch_save(folder, f"{folder}-{rank}.pt")
        second.load_state_dict(torch.load(f"{folder}-{rank}.pt", weights_only=True)[key])
    else:
        dcp.load({key: second}, checkpoint_id=folder)
    found.append(second.progress())
    train(second.model, second.optimizer, range(case.stop, STEPS), rank)
    return [*found, second.progress()]


def resume_all(rank: int, names: list[str], folder: str) -> dict[str, list[Any]]:
    warnings.filterwarnings("ignore", "training goes on without the start")  # before the entry
    cases = OWN_KEYS | ONE_KEY
    keys = dict.fromkeys(OWN_KEYS, f"rank {rank}") | dict.fromkeys(ONE_KEY, "all")
    return {name: resume(rank, cases[name], f"{folder}/{name}", keys[name]) for name in names}


@pytest.fixture(scope="module")
def resumed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> list[dict[str, list[Any]]]:
    names = selected(request, OWN_KEYS | ONE_KEY, "name")
    return run_ranks(3, resume_all, names, str(tmp_path_factory.mktemp("folders")))


@pytest.mark.parametrize("name", OWN_KEYS)
def test_with_a_key_for_each_rank_a_resume_is_bitwise_identical(name: str, resumed: Any) -> None:
    for saved, end, loaded, resumed_end in (each[name] for each in resumed):
        assert same(loaded, saved)
        assert same(resumed_end, end)


@pytest.mark.parametrize("name", ONE_KEY)
def test_with_one_key_all_go_on_from_the_mean_with_clock_and_control(
    name: str, resumed: Any
) -> None:
    for saved, end, loaded, resumed_end in (each[name] for each in resumed):
        assert same(loaded, saved)
        assert resumed_end[1] == STEPS
        assert torch.dist(resumed_end[0], end[0]) < 1.5 * torch.dist(saved[0], end[0])


def load_into_shards(rank: int, folder: str) -> tuple[Tensor, Tensor]:
    """Two workers of two shards, which have the same shapes and other values."""
    warnings.filterwarnings("ignore", "training goes on without the start")
    across, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    inside, _ = dist.new_subgroups_by_enumeration([[0, 1], [2, 3]])
    model = mlp(rank % 2)
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.01),
        diloco(2),
        transport=TorchTransport(across),
        shards=TorchTransport(inside),
    )
    train(model, optimizer, range(2), rank)
    dcp.save({"optimizer": optimizer}, checkpoint_id=folder)
    saved = flat(model)
    dcp.load({"optimizer": optimizer}, checkpoint_id=folder)
    train(model, optimizer, range(2, 4), rank)
    return saved, flat(model)


def test_a_shard_takes_no_tensors_that_another_one_has_saved(tmp_path: Any) -> None:
    for saved, end in run_ranks(4, load_into_shards, str(tmp_path)):
        assert (end - saved).abs().max() < 0.05


def ask_for_state(rank: int, name: str) -> list[tuple[int, int]]:
    model = mlp()
    kind = {"SGD": torch.optim.SGD, "Adam": torch.optim.Adam}[name]
    optimizer = ConsensusOptimizer(kind(model.parameters(), lr=0.1), local_sgd(1), timeout=30)
    seen = []
    for step in range(3):
        optimizer.zero_grad()
        before = flat(model)
        if rank == 0:  # it fills the state by a step where there is none
            get_state_dict(model, optimizer)
        assert same(flat(model), before)
        assert optimizer.param_groups[0]["lr"] == 0.1
        seen.append((optimizer.clock, optimizer.rounds))
        train(model, optimizer, [step], rank)
    return seen


@pytest.mark.parametrize("name", ["SGD", "Adam"])
def test_the_step_that_fills_an_optimizers_state_is_none_of_the_training(name: str) -> None:
    assert run_ranks(2, ask_for_state, name) == [[(0, 0), (1, 1), (2, 2)]] * 2
