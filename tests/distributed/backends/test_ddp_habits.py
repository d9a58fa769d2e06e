"""Wherever a script makes its DDP and however it uses it, gradients stay inside a worker."""

import copy
import gc
import pickle
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.modules.module import _global_module_registration_hooks
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

from consensus_opt import ConsensusOptimizer, controlled_streaming, local_sgd
from tests.support.engines import closing_groups, freeing
from tests.support.harness import run_ranks
from tests.support.problems import batch, flat, loss_of, mlp, same, train

compiled = partial(torch.compile, backend="eager")
WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "DDP": DDP,
    "compile(DDP)": lambda net: compiled(DDP(net)),
    "DDP(compile)": lambda net: DDP(compiled(net)),
    "replicate": replicate,
    "compile(replicate)": lambda net: compiled(replicate(net)),
}
ORDERS = "after", "after, no model", "before, its module", "before, no model"


def wrap(net: nn.Module, method: Any = None, **options: Any) -> ConsensusOptimizer:
    inner = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
    return ConsensusOptimizer(inner, method or controlled_streaming(), timeout=60, **options)


def train_in_order(rank: int, wrapper: Any, order: str, size: int) -> Tensor:
    net = mlp()
    model = net if "after" in order else wrapper(net)
    given = {"before": model, "before, its module": net, "after": net}.get(order)
    optimizer = wrap(net, local_sgd(2), model=given, replica_size=size)
    model = wrapper(net) if "after" in order else model
    train(model, optimizer, range(3), rank)
    assert not _global_module_registration_hooks
    return flat(net)


def train_in_all_orders(rank: int) -> dict[Any, bool]:
    found = {}
    for size in 1, 2:
        expected = train_in_order(rank, DDP, "before", size)
        for name, wrapper in closing_groups(WRAPPERS.items()):
            for order in ORDERS[:1] if "compile" in name else ORDERS:
                torch.compiler.reset()
                found[name, order, size] = same(
                    train_in_order(rank, wrapper, order, size), expected
                )
    return found


class Branches(nn.Module):
    """A model whose input says whether the pass uses its second head."""

    def __init__(self, is_checkpointed: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8))
        self.heads = nn.ModuleList([nn.Linear(8, 3), nn.Linear(8, 3)])
        self.is_checkpointed = is_checkpointed

    def forward(self, x: Tensor, heads: int) -> Any:
        x = self.first(x)
        if self.is_checkpointed:
            return sum(checkpoint(head, x, use_reentrant=True) for head in self.heads[:heads])
        return sum(head(x) for head in self.heads[:heads])


UNUSED = {"find_unused_parameters": True}
HABITS: dict[str, tuple[dict[str, bool], Callable[[int, int], list[int]]]] = {
    # DDP's options, and by rank and step the number of heads in each pass.
    "accumulation": ({}, lambda rank, step: [2, 2, 2]),
    "bucket views": ({"gradient_as_bucket_view": True}, lambda rank, step: [2, 2]),
    "unused on a rank": (UNUSED, lambda rank, step: [1 + (rank != step)]),
    "unused on a node": (UNUSED, lambda rank, step: [1 + (rank // 2 + step) % 2]),
    "unused at first": (UNUSED, lambda rank, step: [1 + rank // 2, 1]),
    "more passes on a node": (UNUSED, lambda rank, step: [2] * (1 + rank // 2)),
    "static graph": ({"static_graph": True}, lambda rank, step: [1 + rank // 2]),
    "checkpointed": ({}, lambda rank, step: [2, 2]),
    "checkpointed static graph": ({"static_graph": True}, lambda rank, step: [2]),
}


def gradients_of(model: Any, habit: str, rank: int, step: int) -> list[Tensor | None]:
    model.zero_grad()
    passes = HABITS[habit][1](rank, step)
    for number, heads in enumerate(passes, 1):
        skips_sync = number < len(passes) and habit != "more passes on a node"
        with model.no_sync() if skips_sync else nullcontext():
            model(batch(rank, 10 * step + number)[0], heads).square().mean().backward()
    return [p.grad for p in model.parameters()]


def compare_with_plain_ddp(rank: int, habit: str, size: int, group: Any) -> None:
    net, twin = (Branches("checkpointed" in habit) for _ in range(2))
    optimizer = wrap(net, model=net, replica_size=size)
    ours = DDP(net, **HABITS[habit][0])
    plain = DDP(twin, process_group=group, **HABITS[habit][0])
    for step in range(4):
        twin.load_state_dict(net.state_dict())
        found, expected = (gradients_of(model, habit, rank, step) for model in (ours, plain))
        torch.testing.assert_close(found, expected, msg=lambda text: f"{habit}, {size}: {text}")
        optimizer.step()


def wrap_anew_in_training(rank: int) -> None:
    net = mlp()
    optimizer = wrap(net, local_sgd(2), model=(model := DDP(net)), replica_size=2)
    train(model, optimizer, range(2), rank)
    copy.deepcopy(model)  # as for an EMA
    optimizer.models.append(model := DDP(net))
    twin = copy.deepcopy(net)
    for each in model, twin:
        each.zero_grad()
    loss_of(model, rank, 2).backward()
    ((loss_of(twin, rank, 2) + loss_of(twin, rank ^ 1, 2)) / 2).backward()
    torch.testing.assert_close(net[0].weight.grad, twin[0].weight.grad)
    train(model, optimizer, range(2), rank)
    optimizer.eval()


def four_ranks(rank: int) -> dict[Any, bool]:
    warnings.simplefilter("error", UserWarning)
    for size in 1, 2:
        group, _ = dist.new_subgroups(size)
        for habit in freeing(HABITS):
            compare_with_plain_ddp(rank, habit, size, group)
    wrap_anew_in_training(rank)
    warnings.filterwarnings("ignore", "The .grad attribute")  # torch.compile causes and hides it
    return train_in_all_orders(rank)


def test_any_order_and_any_habit_gives_the_gradients_of_plain_ddp_over_the_worker() -> None:
    for found in run_ranks(4, four_ranks, timeout=240):
        assert [case for case, is_same in found.items() if not is_same] == []


def is_shared(gradient: Any) -> bool:
    dist.broadcast(first := gradient.clone(), 0)
    dist.broadcast(second := gradient.clone(), 1)
    return torch.equal(first, second)


def leave_other_ddps_alone(rank: int) -> None:
    optimizer = wrap(net := mlp())
    other = DDP(mlp())
    copied = pickle.loads(pickle.dumps(model := DDP(net)))
    for each, is_averaged in (other, True), (copied, True), (model, False):
        loss_of(each, rank, 0).backward()
        assert is_shared(each.module[0].weight.grad) == is_averaged
    optimizer.step()
    assert not model._forward_pre_hooks

    for wrapped in 1, 2:  # with one, a plain optimizer may rely on DDP for the other layer
        model = DDP(net := mlp())
        optimizers = [wrap(layer) for layer in (net[0], net[2])[:wrapped]]
        loss_of(model, rank, 0).backward()
        assert is_shared(net[2].weight.grad) == (wrapped == 1)
    del optimizers
    gc.collect()
    assert not _global_module_registration_hooks  # also of optimizers that never stepped

    optimizer = wrap(net := mlp(), replica_size=2)
    (model := DDP(net)).register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(RuntimeError, match=r"Leave register_comm_hook\(\) out"):
        loss_of(model, rank, 0)


def test_only_the_ddp_of_wrapped_optimizers_is_changed_and_no_hook_stays() -> None:
    run_ranks(2, leave_other_ddps_alone)


def run_out_of_data_in_join(rank: int, size: int) -> None:
    model = DDP(mlp())
    optimizer = wrap(model, local_sgd(4), model=model, replica_size=size)
    advice = r"write 'with optimizer\.join\(\):' in its place"
    with pytest.warns(UserWarning, match=advice), model.join():
        train(model, optimizer, range(5 if rank < size else 7), rank)  # step 8 has a round
    if rank < size:
        with (
            pytest.raises(RuntimeError, match=f"rank {rank} has run out of data.*{advice}"),
            model.join(),
        ):
            pass
    else:
        model.join()
        loss_of(model, rank, 0)  # the backward pass would wait for rank 0


@pytest.mark.parametrize("size", [1, 2])
def test_a_rank_without_data_in_the_join_of_ddp_raises_only_before_a_round(size: int) -> None:
    run_ranks(2 * size, run_out_of_data_in_join, size, timeout=60)


def join_as_one_worker(rank: int) -> None:
    """With SGD and a single worker, these methods take the steps of plain DDP."""
    for method in local_sgd(4), controlled_streaming():
        model, plain = DDP(mlp()), DDP(mlp())
        optimizer = wrap(model, method, model=model, replica_size=2)
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*join")
            with model.join():
                train(model, optimizer, range(5 + 4 * rank), rank)
        with plain.join():
            inner = type(optimizer.inner)(plain.parameters(), **optimizer.defaults)
            train(plain, inner, range(5 + 4 * rank), rank)
        torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_the_ranks_of_a_single_worker_may_use_the_join_of_ddp() -> None:
    run_ranks(2, join_as_one_worker, timeout=60)
