"""DistributedDataParallel averages gradients inside a worker alone, wherever it is in the model."""

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, local_sgd
from consensus_opt.integrations.ddp import local_gradients
from tests.support.harness import run_ranks
from tests.support.problems import flat, loss_of, mlp, same
from tests.support.shared_jobs import selected

compiled = partial(torch.compile, backend="eager")


def used(model: nn.Module) -> nn.Module:
    loss_of(model, 0, 0).backward()
    return model


NESTINGS: dict[str, Callable[[Any], Any]] = {
    "compile(DDP)": lambda net: compiled(DDP(net)),
    "DDP(compile)": lambda net: DDP(compiled(net)),
    "static graph": lambda net: nn.Sequential(DDP(net, static_graph=True)),
    "replicate": replicate,
    "replicate, after a step": lambda net: used(replicate(net)),
    "compile(replicate)": lambda net: compiled(replicate(net)),
    "several": lambda net: nn.Sequential(DDP(net[0]), net[1], replicate(net[2])),
}


def wrap(model: nn.Module, **options: Any) -> ConsensusOptimizer:
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    return ConsensusOptimizer(inner, local_sgd(9), model=model, timeout=60, **options)


def gradients(model: nn.Module, *ranks: int) -> list[Tensor]:
    """Return the gradients of the mean loss of these ranks' batches, in a second pass."""
    for step in range(2):
        model.zero_grad()
        torch.stack([loss_of(model, rank, step) for rank in ranks]).mean().backward()
    return [p.grad for p in model.parameters() if p.requires_grad]


def nest(rank: int, name: str) -> list[tuple[list[Tensor], list[Tensor]]]:
    alone, paired, by_hand = (NESTINGS[name](mlp()) for _ in range(3))
    wrap(alone)
    wrap(paired, replica_size=2)
    assert local_gradients(by_hand) is by_hand
    workers = {alone: [rank], by_hand: [rank], paired: [rank, rank ^ 1]}
    return [(gradients(model, rank), gradients(mlp(), *ranks)) for model, ranks in workers.items()]


def group_by_node(rank: int) -> None:
    """With the local ranks that ``mpirun --map-by node`` gives on two nodes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LOCAL_RANK", str(rank // 2))
        patch.setenv("LOCAL_WORLD_SIZE", "2")
        wrap(model := DDP(mlp()), replica_size="node")
        torch.testing.assert_close(gradients(model, rank), gradients(mlp(), rank, rank ^ 2))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            wrap(DDP(mlp()), replica_size=2)
        assert any("--map-by slot" in str(each.message) for each in caught) == (rank in (1, 2))


def nest_all(rank: int, names: list[str]) -> dict[str, Any]:
    group, _ = torch.distributed.new_subgroups(2)
    with pytest.raises(ValueError, match=r"spans only the ranks .* write replica_size=2"):
        wrap(DDP(mlp(), process_group=group))
    group_by_node(rank)
    return {name: nest(rank, name) for name in names}


@pytest.fixture(scope="module")
def four(request: pytest.FixtureRequest) -> list[dict[str, Any]]:
    names = selected(request, NESTINGS, "name")
    return run_ranks(4, nest_all, names)


@pytest.mark.parametrize("name", NESTINGS)
def test_gradients_are_those_of_the_workers_own_batches(four: list[Any], name: str) -> None:
    for rank in four:
        for found, expected in rank[name]:
            torch.testing.assert_close(found, expected)


def meet_hooks_and_gaps(rank: int) -> None:
    for wrapper in DDP, replicate:
        model = wrapper(mlp())
        model.register_comm_hook(None, fp16_compress_hook)
        with pytest.warns(UserWarning, match="has a communication hook already"):
            wrap(model)
        with pytest.raises(RuntimeError, match=r"Leave register_comm_hook\(\) out"):
            wrap(model, replica_size=2)
    for size in 1, 2:
        wrap(model := DDP(mlp()), replica_size=size)
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*hook")
            wrap(model, replica_size=size)  # a second optimizer meets the hook of the first
    with pytest.warns(UserWarning, match=r"such as '1\.weight', train outside of"):
        wrap(nn.Sequential(DDP(mlp()), nn.Linear(3, 3)), replica_size=2)
    with pytest.raises(ValueError, match=r'is 8, and the job has 2 ranks.* replica_size="node"'):
        wrap(DDP(mlp()), replica_size=8)
    with pytest.raises(TypeError, match=r"not its \.module"):
        local_gradients(model.module)


def test_a_users_hook_and_layers_outside_of_ddp_are_not_silent() -> None:
    run_ranks(2, meet_hooks_and_gaps)


def load_before_the_first_pass(rank: int) -> bool:
    wrap(model := replicate(mlp()))
    model.load_state_dict(mlp(seed=rank).state_dict())
    return same(flat(used(model)), flat(mlp(seed=rank)))


def test_replicate_leaves_each_worker_what_it_has_loaded() -> None:
    assert run_ranks(2, load_before_the_first_pass) == [True, True]


def train_adapters(rank: int) -> None:
    from peft import LoraConfig, get_peft_model

    def lora(model: nn.Module) -> nn.Module:
        return get_peft_model(model, LoraConfig(r=2, target_modules=["0"]))

    for model in compiled(DDP(lora(mlp()))), lora(DDP(mlp())):
        wrap(model)
        torch.testing.assert_close(gradients(model, rank), gradients(lora(mlp()), rank))
    wrap(model := compiled(DDP(lora(mlp()))), replica_size=2)
    torch.testing.assert_close(gradients(model, rank), gradients(lora(mlp()), 0, 1))
    with pytest.warns(UserWarning, match="lora_A.* after adding adapters"):
        wrap(lora(DDP(mlp())), replica_size=2)


def test_peft_inside_and_around_ddp() -> None:
    run_ranks(2, train_adapters)
