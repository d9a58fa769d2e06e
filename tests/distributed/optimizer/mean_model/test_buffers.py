"""The mean model's buffers: averaged, local or recomputed; and every bit comes back."""

import copy
import warnings
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.jit._script import script  # public until torch 2.15
from torch.nn.utils import prune
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn, update_bn

from consensus_opt import (
    ConsensusOptimizer,
    Recompute,
    dppf,
    gossip_sgd,
    local_sgd,
)
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.net_with_buffers import snapshot
from tests.support.problems import assert_says, batch, flat, mlp, same, train

BATCHES = (3, 1, 0)
"""How many batches each rank recomputes statistics from."""


def batch_norm_net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 3))


def trained(rank: int) -> tuple[nn.Sequential, ConsensusOptimizer]:
    model = batch_norm_net()
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), dppf(period=2), model=model, timeout=30
    )
    train(model, optimizer, range(3 + rank % 2), rank)  # counters differ
    while optimizer.clock < 4:
        optimizer.step()
    return model, optimizer


def loader(rank: int) -> list[tuple[Tensor, Tensor]]:
    return [batch(rank, 50 + step) for step in range(BATCHES[rank])]


def see_each_policy(rank: int) -> dict[str, dict[str, Tensor]]:
    model, optimizer = trained(rank)
    model[2].eval()  # a mode of its own
    seen = {"own": snapshot(model)}
    with optimizer.averaged():
        seen["average"] = snapshot(model)
    with optimizer.averaged(buffers="local"):
        seen["local"] = snapshot(model)
    with optimizer.averaged(buffers=Recompute(loader(rank))):
        assert [module.training for module in model] == [True, True, False, True]
        assert model[1].momentum == 0.1
        seen["recompute"] = snapshot(model)
    seen["after"] = snapshot(model)
    optimizer.synchronize(buffers=Recompute(loader(rank), device="cpu"))
    seen["synchronized"] = snapshot(model)
    return seen


@pytest.fixture(scope="module")
def policies() -> list[dict[str, dict[str, Tensor]]]:
    return run_ranks(3, see_each_policy)


def test_R139_R140_floating_point_buffers_are_averaged_and_counters_are_not(
    policies: list[dict[str, dict[str, Tensor]]],
) -> None:
    for rank, seen in enumerate(policies):
        for name, own in seen["own"].items():
            mean = torch.stack([other["own"][name].double() for other in policies]).mean(0)
            expected = own if name.endswith("num_batches_tracked") else mean.to(own.dtype)
            torch.testing.assert_close(seen["average"][name], expected)
            if "running" not in name:
                assert same(seen["local"][name], seen["average"][name])
            else:
                assert same(seen["local"][name], policies[rank]["own"][name])
    assert len({int(seen["own"]["1.num_batches_tracked"]) for seen in policies}) == 2


def test_R142_statistics_are_recomputed_over_all_batches_of_all_ranks(
    policies: list[dict[str, dict[str, Tensor]]],
) -> None:
    model = batch_norm_net()
    model.load_state_dict(policies[0]["average"])
    update_bn([each for rank in range(3) for each in loader(rank)], model)
    for seen in policies:
        assert same(seen["synchronized"], seen["recompute"])
        for name, value in seen["recompute"].items():
            if "running" in name:
                torch.testing.assert_close(value, model.state_dict()[name])
                assert same(value, policies[0]["recompute"][name])
            else:
                assert same(value, seen["average"][name])


def test_every_bit_is_as_before_after_each_policy(
    policies: list[dict[str, dict[str, Tensor]]],
) -> None:
    for seen in policies:
        assert same(seen["after"], seen["own"])


def replace_buffers(model: nn.Module) -> None:
    model[1].running_mean = torch.ones(8)


def train_on(model: nn.Module) -> None:
    model.train()(batch(0, 99)[0])


def fail(model: nn.Module) -> None:
    raise ZeroDivisionError


CHANGES: dict[str, Callable[[nn.Module], Any]] = {
    "half": lambda model: model.half(),
    "double": lambda model: model.double(),
    "values": lambda model: [p.data.zero_() for p in model.parameters()],
    "load": lambda model: model.load_state_dict(batch_norm_net().state_dict()),
    "assign": lambda model: setattr(model[0].weight, "data", torch.ones(8, 6)),
    "shape": lambda model: setattr(model[0].weight, "data", model[0].weight.data[:3]),
    "buffers": replace_buffers,
    "forward": train_on,
    "exception": fail,
}


def change_within(rank: int) -> dict[str, bool]:
    results = {}
    for name, change in CHANGES.items():
        model, optimizer = trained(rank)
        model[3].bias.data *= 1.0 + 2**-20  # lost in half precision
        model(batch(rank, 0)[0]).sum().backward()
        gradients = [p.grad.clone() for p in model[:2].parameters()]
        own, identities = snapshot(model), [id(b) for b in model.buffers()]
        try:
            with optimizer.averaged():
                change(model)
        except ZeroDivisionError:
            assert name == "exception"
        restored = same(snapshot(model), own)
        restored &= identities == [id(b) for b in model.buffers()]
        if name != "forward":
            restored &= same([p.grad for p in model[:2].parameters()], gradients)
        train(model, optimizer, range(4, 6), rank)
        results[name] = restored and not same(snapshot(model), own)
    return results


def test_whatever_the_block_does_to_the_model_is_undone() -> None:
    for outcome in run_ranks(2, change_within):
        assert outcome == dict.fromkeys(CHANGES, True)


def average_odd_buffers(rank: int) -> list[bool]:
    """Masks of the lowest number, and numbers that no mean is taken of."""
    seen = []
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        model = batch_norm_net()
        mask = torch.full((3, 3), torch.finfo(dtype).min, dtype=dtype).triu(1)
        model.register_buffer("mask", mask)
        model.register_buffer("third", torch.full((5,), 1 / 3, dtype=dtype))
        model.register_buffer("eight", torch.full((2,), rank + 1.0).to(torch.float8_e4m3fn))
        optimizer = ConsensusOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), dppf(), model=model, timeout=30
        )
        before = {name: buffer.clone() for name, buffer in model.named_buffers()}
        with optimizer.averaged():
            assert same(before, dict(model.named_buffers()))
        optimizer.synchronize()
        seen.append(same(before, dict(model.named_buffers())))
    return seen


def test_equal_buffers_are_their_own_mean() -> None:
    assert run_ranks(3, average_odd_buffers) == [[True] * 3] * 3


def test_the_buffers_of_a_scripted_model_are_restored() -> None:
    model: Any = script(batch_norm_net())
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), dppf(), model=model)
    before = snapshot(model)
    with pytest.warns(UserWarning, match="running_mean"), optimizer.averaged():
        model(torch.ones(4, 6))
    assert same(snapshot(model), before)


# ------------------------------------------------------------------ odd buffers


def odd_net() -> nn.Sequential:
    """Buffers whose values lie in no order, and some that are the same on all ranks."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 3))
    net.register_buffer("coo", torch.eye(3).to_sparse())
    net.register_buffer("csr", torch.eye(3).to_sparse_csr())
    net.register_buffer("packed", torch.quantize_per_tensor(torch.ones(3), 0.1, 0, torch.qint8))
    net.register_buffer("nothing", torch.empty(0))
    return net


def dense(model: nn.Module) -> dict[str, Tensor]:
    odd = ("coo", "csr", "packed")
    return {name: value.clone() for name, value in model.state_dict().items() if name not in odd}


def hold_odd_buffers(rank: int, call: str, uneven: bool) -> dict[str, Tensor]:
    model = odd_net()
    inner = torch.optim.SGD(model.parameters(), lr=0.5)
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring"), model=model, timeout=30)
    prune.l1_unstructured(model[2], "weight", 0.5)
    seen: dict[str, Tensor] = {}
    optimizer.param_groups[0]["params"] = list(model.parameters())
    with optimizer.join() if uneven else nullcontext():
        if uneven and rank == 2:
            train(model, optimizer, range(2), rank)
        else:
            train(model, optimizer, range(6), rank)
            own = dense(model)
            if call == "synchronize":
                optimizer.synchronize()
                seen = dense(model)
            else:
                with optimizer.averaged():
                    seen = dense(model)
                assert same(dense(model), own)
            train(model, optimizer, range(6, 7), rank)
    assert same(model.coo.to_dense(), torch.eye(3))
    return seen


@pytest.mark.parametrize("uneven", [False, True])
@pytest.mark.parametrize("call", ["averaged", "synchronize"])
def test_buffers_in_no_order_stay_and_equal_ones_are_their_own_mean(
    call: str, uneven: bool
) -> None:
    outcomes = [seen for seen in run_ranks(3, hold_odd_buffers, call, uneven) if seen]
    for seen in outcomes:
        mask = seen["2.weight_mask"]
        assert ((mask == 0) | (mask == 1)).all()
        assert same(seen, outcomes[0])


class Moving(nn.Module):
    """Keeps an average of its inputs, in training."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("average", torch.zeros(8, dtype=torch.float64))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.average = 0.5 * self.average + 0.5 * x.detach().mean(0)
        return x


def recompute_beside_others(rank: int) -> tuple[Tensor, dict[str, Tensor]]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), Moving(), nn.BatchNorm1d(8), nn.Linear(8, 3)).double()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, dppf(period=2), model=model, timeout=30)
    for step in range(4):
        optimizer.zero_grad()
        model(batch(rank, step)[0].double()).sum().backward()
        optimizer.step()
    own = model[1].average.clone()
    optimizer.synchronize(buffers=Recompute([x.double() for x, _ in loader(rank)]))
    return own, snapshot(model)


def test_recomputing_moves_batch_norm_alone_and_leaves_all_workers_equal() -> None:
    outcomes = run_ranks(3, recompute_beside_others)
    mean = torch.stack([own for own, _ in outcomes]).mean(0)
    for _, state in outcomes:
        torch.testing.assert_close(state["1.average"], mean)
        assert (state["2.running_mean"] != 0).all()
        assert same(state, outcomes[0][1])


def differ_in_buffers(rank: int, call: str) -> dict[str, str]:
    told = {}
    for name in DIFFERENCES:
        model = mlp()
        for buffer in ("first", "second"):
            model.register_buffer(buffer, torch.zeros(8))
        inner = torch.optim.SGD(model.parameters())
        optimizer = ConsensusOptimizer(inner, dppf(), model=model, timeout=30)
        if rank == 1:
            DIFFERENCES[name][0](model)
        model.register_buffer("alike", torch.full((2,), 4.0 * rank))
        own = dict(copy.deepcopy(model).named_buffers())
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            getattr(optimizer, call)()
        told[name] = " ".join(str(each.message) for each in caught)
        assert same(dict(model.named_buffers()), own | {"alike": torch.full((2,), 2.0)})
    return told


def swap(model: nn.Module) -> None:
    model.first, model.second = torch.zeros(4), torch.zeros(12)


DIFFERENCES: dict[str, tuple[Callable[[nn.Module], Any], str]] = {
    "swapped": (swap, "'first: shape (4,), torch.float32"),
    "grown": (lambda m: setattr(m, "second", torch.zeros(9)), "'second: shape (9,)"),
    "wide": (lambda m: setattr(m, "second", m.second.double()), "64"),
    "more": (lambda m: m.register_buffer("third", torch.ones(1)), "'third: "),
    "gone": (lambda m: delattr(m, "first"), "'first: "),
}


@pytest.mark.parametrize("call", ["eval", "synchronize"])
def test_buffers_that_have_come_to_differ_stay_local_and_are_named(call: str) -> None:
    first, second = run_ranks(2, differ_in_buffers, call)
    for name, (_, text) in DIFFERENCES.items():
        assert text in first[name] + second[name]
        assert "persistent=False" in first[name] + second[name]


# ------------------------------------------------------------------ a pass that fails


def broken(rank: int) -> Iterator[Tensor]:
    yield batch(rank, 0)[0]
    if rank == 1:
        raise OSError("disk gone")


def fail_to_recompute(rank: int, empty: bool) -> str:
    model, optimizer = trained(rank)
    own, text = snapshot(model), ""
    batches: Any = [] if empty else broken(rank)
    try:
        with optimizer.averaged(buffers=Recompute(batches)):
            raise AssertionError("entered")
    except (RuntimeError, ValueError) as error:
        text = str(error)
    assert same(snapshot(model), own)
    assert model.training
    assert model[1].momentum == 0.1
    optimizer.step()
    return text


@pytest.mark.parametrize(
    ("empty", "text"),
    [(False, "ranks [1] could not recompute BatchNorm"), (True, "no BatchNorm layer has seen")],
)
def test_a_pass_that_fails_on_one_rank_fails_on_all_and_leaves_everything_as_it_was(
    empty: bool, text: str
) -> None:
    assert all(text in outcome for outcome in run_ranks(2, fail_to_recompute, empty))


def differ_in_policy(rank: int) -> None:
    _, optimizer = trained(rank)
    with optimizer.averaged(buffers="local" if rank else "average"):
        pass


def test_ranks_that_differ_in_policy_are_told() -> None:
    for outcome in run_ranks_loosely(2, differ_in_policy):
        assert "'buffers: local' instead of 'buffers: average'" in str(outcome)


def test_a_wrong_policy_is_refused_with_what_to_write() -> None:
    model = batch_norm_net()
    inner = torch.optim.SGD(model.parameters())
    bare = ConsensusOptimizer(inner, dppf())
    plain = ConsensusOptimizer(inner, dppf(), model=mlp())
    for case in (
        (lambda: bare.synchronize("mean"), ValueError, "'mean' | must be | averaged(buffers="),
        (lambda: bare.synchronize(Recompute([])), ValueError, "Recompute | layers | model=model"),
        (lambda: plain.synchronize(Recompute([])), ValueError, "there are none | layers | leave"),
    ):
        assert_says(case)


def average_an_ema(rank: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    model = batch_norm_net()
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(3), model=model, timeout=30
    )
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5), use_buffers=True)
    optimizer.models.append(ema)
    for step in range(5):
        train(model, optimizer, [step], rank)
        ema.update_parameters(model)
    own = flat(ema).clone()
    with optimizer.averaged():
        mean, count = flat(ema).clone(), ema.n_averaged.clone()
    return own, mean, flat(ema), count


def test_an_average_of_one_worker_becomes_that_of_the_mean_model() -> None:
    outcomes = run_ranks(3, average_an_ema)
    expected = torch.stack([own for own, *_ in outcomes]).mean(0)
    for own, mean, after, count in outcomes:
        torch.testing.assert_close(mean, expected)
        assert not same(own, mean)
        assert same(own, after)
        assert int(count) == 5


def seed_after_the_start(rank: int) -> int:
    model = torch.nn.Linear(2, 2)
    model.register_buffer("seed", torch.tensor(2**62 + rank))
    ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(2), model=model)
    return int(model.seed)


def test_the_start_broadcasts_large_integers_that_differ_in_their_last_bit() -> None:
    assert run_ranks(2, seed_after_the_start) == [2**62] * 2
