"""``optimizer.eval()`` and ``optimizer.train()``: the mean model without a block.

The oracles are the mean of what the workers hold, and bare optimizers averaged by hand.
"""

import copy
import pickle
import warnings
from typing import Any

import pytest
import torch
import torch.distributed as dist
from pytorch_optimizer import ScheduleFreeAdamW, ScheduleFreeSGD
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD

from consensus_opt import ConsensusOptimizer, checkpoint, gossip_sgd, local_sgd
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.problems import average_by_hand, flat, mlp, same, train

NEVER = local_sgd(1000)


def refusals(model: nn.Module, optimizer: ConsensusOptimizer, folder: str) -> list[str]:
    """What is said where a call needs this worker's own model."""
    texts = []
    for call in (
        optimizer.step,
        optimizer.synchronize,
        lambda: checkpoint.save(folder, model, optimizer),
        lambda: optimizer.load_state_dict(optimizer.state_dict()),
    ):
        with pytest.raises(RuntimeError) as raised:
            call()
        texts.append(str(raised.value))
    return texts


def evaluate(rank: int, folder: str) -> dict[str, Any]:
    model = mlp()
    optimizer = ConsensusOptimizer(SGD(model.parameters(), 0.1, momentum=0.9), NEVER, timeout=30)
    optimizer.train()  # as scripts do in each epoch
    train(model, optimizer, range(3), rank)
    own, found = flat(model), {}
    for _ in range(2):
        optimizer.eval()
    found["mean"] = flat(model)
    found["state"] = optimizer.state_dict()["consensus"]["clock"]
    found["copies"] = [
        flat_of(copy.deepcopy(optimizer)),
        flat_of(pickle.loads(pickle.dumps(optimizer))),
    ]
    checkpoint.save_mean(f"{folder}/mean.pt", model, optimizer)
    found["refused"] = refusals(model, optimizer, folder)
    for _ in range(2):
        optimizer.train()
    found["own"], found["restored"] = own, same(flat(model), own)
    with optimizer.averaged():
        optimizer.eval()
        optimizer.train()
        found["in a block"] = flat(model)
    train(model, optimizer, [3], rank)
    optimizer.eval()
    found["last"] = flat(model)
    del optimizer  # the end of a function that trains
    found["kept"] = same(flat(model), found["last"])
    return found


def flat_of(optimizer: ConsensusOptimizer) -> Tensor:
    return torch.cat([p.detach().flatten() for p in optimizer.param_groups[0]["params"]])


def test_eval_puts_the_mean_in_place_and_train_each_workers_own(tmp_path: Any) -> None:
    found = run_ranks(3, evaluate, str(tmp_path))
    mean = torch.stack([each["own"] for each in found]).mean(0)
    saved = torch.cat([t.flatten() for t in torch.load(tmp_path / "mean.pt").values()])
    for each in found:
        torch.testing.assert_close(each["mean"], mean)
        assert same(saved, each["mean"])  # what was evaluated, to the bit
        assert same(each["in a block"], each["mean"])
        assert all(same(twin, each["mean"]) for twin in each["copies"])
        assert each["state"] == 3
        assert each["restored"]
        assert each["kept"]
        for text in each["refused"]:
            assert "after optimizer.eval()" in text
            assert "write optimizer.train() first" in text


# ---------------------------------------------------------------------------- schedule-free

SCHEDULE_FREE: dict[str, Any] = {
    "sgd": lambda p: ScheduleFreeSGD(p, lr=0.5),
    "adamw": lambda p: ScheduleFreeAdamW(p, lr=0.05),
}


def evaluate_schedule_free(rank: int) -> dict[str, Any]:
    found = {}
    for name, make in SCHEDULE_FREE.items():
        model = mlp()
        optimizer = ConsensusOptimizer(make(model.parameters()), local_sgd(3), timeout=30)
        train(model, optimizer, range(4), rank)
        own = flat(model)
        optimizer.eval()
        evaluated = flat(model)
        optimizer.train()
        restored = same(flat(model), own)
        train(model, optimizer, [4], rank)
        end = flat(model)
        optimizer.synchronize()
        optimizer.inner.eval()  # as a script may do on one rank alone
        found[name] = evaluated, restored, end, flat(model)
    return found


def by_hand(name: str) -> tuple[Tensor, list[Tensor]]:
    models = [mlp(), mlp()]
    inners = [SCHEDULE_FREE[name](model.parameters()) for model in models]
    for step in range(5):
        for rank, (model, inner) in enumerate(zip(models, inners, strict=True)):
            train(model, inner, [step], rank)
        if step == 2:
            average_by_hand(models)
        if step == 3:
            twins = copy.deepcopy(list(zip(models, inners, strict=True)))
            for _, inner in twins:
                inner.eval()
            evaluated = torch.stack([flat(model) for model, _ in twins]).mean(0)
    return evaluated, [flat(model) for model in models]


def test_a_schedule_free_optimizer_evaluates_the_mean_of_what_each_would() -> None:
    ranks = run_ranks(2, evaluate_schedule_free)
    for name in SCHEDULE_FREE:
        mean, ends = by_hand(name)
        for found, expected in zip(ranks, ends, strict=True):
            evaluated, restored, end, synchronized = found[name]
            torch.testing.assert_close(evaluated, mean, rtol=1e-4, atol=1e-5)
            assert restored
            torch.testing.assert_close(end, expected, rtol=1e-4, atol=1e-5)
            assert same(synchronized, ranks[0][name][3])


# ---------------------------------------------------------------------------- one rank alone


def save_on_rank_0(rank: int, call: str, then: str) -> None:
    model = mlp()
    method = gossip_sgd("ring") if then == "gossip" else local_sgd(1)
    optimizer = ConsensusOptimizer(SGD(model.parameters(), 0.1), method, timeout=3)
    train(model, optimizer, range(2), rank)
    if rank == 0:
        optimizer.eval() if call == "eval" else checkpoint.save_mean("mean.pt", model, optimizer)
    if then == "barrier":
        dist.barrier()
    train(model, optimizer, range(2, 4), rank)


@pytest.mark.parametrize(
    ("call", "then"), [("eval", "step"), ("save", "gossip"), ("eval", "barrier")]
)
def test_a_collective_call_on_rank_0_alone_ends_in_an_error_with_the_cure(
    call: str, then: str
) -> None:
    outcomes = run_ranks_loosely(4, save_on_rank_0, call, then, timeout=100)
    told = [str(outcome) for outcome in outcomes]
    assert all("Error" in text for text in told), told
    assert "outside 'if rank == 0'" in told[0]


# ---------------------------------------------------------------------------- around the model


def train_unevenly(rank: int) -> tuple[Tensor, Tensor]:
    ends = []
    for wrapped in (True, False):
        model = mlp()
        trained: nn.Module = DDP(model, find_unused_parameters=True) if wrapped else model
        inner = SGD(model.parameters(), lr=0.1)
        optimizer = ConsensusOptimizer(inner, local_sgd(2), model=trained, timeout=30)
        with optimizer.join():
            train(trained, optimizer, range(3 + 2 * rank), rank)
        ends.append(flat(model))
    return ends[0], ends[1]


def test_ddp_that_finds_unused_parameters_does_not_talk_in_each_step() -> None:
    for wrapped, bare in run_ranks(2, train_unevenly):
        assert same(wrapped, bare)


def test_layers_that_talk_in_each_pass_are_told_of_with_the_cure() -> None:
    model = nn.Sequential(nn.Linear(6, 8), nn.SyncBatchNorm(8))
    with pytest.warns(UserWarning, match="SyncBatchNorm.*leave convert_sync_batchnorm"):
        ConsensusOptimizer(SGD(model.parameters(), 0.1), NEVER, model=model)


def watch_a_loaded_optimizer(rank: int) -> list[str]:
    model = mlp()
    optimizer = ConsensusOptimizer(SGD(model.parameters(), 0.1), local_sgd(1), timeout=30)
    optimizer.load_state_dict(optimizer.state_dict())  # as Accelerate does when it prepares
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(model, optimizer, range(2), rank=0)
    return [str(each.message) for each in caught]


def test_equal_batches_are_told_of_also_after_accelerate_has_prepared_the_optimizer() -> None:
    for texts in run_ranks(2, watch_a_loaded_optimizer):
        assert any("have bitwise identical parameters" in text for text in texts)
