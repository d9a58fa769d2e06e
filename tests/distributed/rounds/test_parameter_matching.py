"""Which parameters are averaged with which: order, names, experts, shards, several optimizers.

One job of four ranks runs all checks; each asserts on every rank.
"""

import gc
import tempfile
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD
from torch.testing import assert_close

from consensus_opt import (
    RankMismatchError,
    checkpoint,
    local_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.four_workers import of_all, step_all, wrap
from tests.support.launchers import Checks
from tests.support.problems import flat, mlp, same, train
from tests.support.shared_jobs import run_selected

CHECKS = Checks()


def square_net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(3)))


@CHECKS.add
def orders_may_differ_inside_a_machine_and_in_added_groups(rank: int) -> None:
    ends = []
    for stride in (1, -1 if rank % 2 else 1):
        model = DDP(square_net())
        first, *others = model.parameters()
        optimizer = wrap([first], local_sgd(2, state="average"), model=model, replica_size=2)
        optimizer.add_param_group({"params": others[::stride]})
        train(model, optimizer, range(5), rank)
        ends.append(flat(model))
    assert_close(*ends)


@CHECKS.add
def other_orders_without_names_are_refused(rank: int) -> None:
    model, stride = square_net(), -1 if rank == 2 else 1
    with pytest.raises(RankMismatchError, match=r"different orders.*model=model"):
        wrap(list(model.parameters())[::stride])
    wrap(list(model.named_parameters())[::stride])
    assert same(flat(model), flat(square_net()))


@CHECKS.add
def ranks_that_freeze_different_layers_of_one_shape_are_told(rank: int) -> None:
    model = square_net()
    model[rank == 3].requires_grad_(False)
    with pytest.raises(RankMismatchError, match=r"ranks \[3\].*#1.weight"):
        wrap(model.parameters(), model=model)


@CHECKS.add
def marked_experts_stay_unless_a_transport_is_given_for_them(rank: int) -> None:
    model = mlp()
    model.expert = expert = nn.Parameter(torch.full((2,), float(rank)))
    expert.allreduce = False
    optimizer = wrap(model.parameters(), local_sgd(1), model=model)
    train(model, optimizer, range(2), rank)
    optimizer.synchronize()
    assert expert.tolist() == [rank] * 2
    wrap([expert], local_sgd(1), transport=TorchTransport(), broadcast=False).step()
    assert expert.tolist() == [1.5] * 2


@CHECKS.add
def experts_of_each_rank_of_a_machine_are_saved(rank: int) -> None:
    model = mlp(rank)
    model._ddp_params_and_buffers_to_ignore = ["2.weight"]
    optimizer = wrap(model.parameters(), model=DDP(model), replica_size=2)
    with tempfile.TemporaryDirectory() as own:
        dist.broadcast_object_list(folder := [own])
        checkpoint.save(folder[0], model, optimizer)
        model[2].reset_parameters()
        checkpoint.load(folder[0], model, optimizer)
    assert same(model[2].weight, mlp(rank)[2].weight)


@CHECKS.add
def what_all_pieces_hold_whole_counts_once(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("transport", "shards"))
    ways = {name: TorchTransport(mesh[name].get_group()) for name in mesh.mesh_dim_names}
    for is_marked in (True, False):
        values = torch.arange(2.0) + 2 * (rank // 2)  # each is 1 from its mean
        piece, bias = nn.Parameter(values + rank % 2), nn.Parameter(values)
        if is_marked:
            piece.tensor_model_parallel = True
            with pytest.raises(ValueError, match="marked tensor_model_parallel"):
                wrap([piece], broadcast=False)
        optimizer = wrap([piece, bias], broadcast=False, **ways)
        assert optimizer.consensus_distance() == pytest.approx(6**0.5)
        optimizer.step()
        assert optimizer.consensus_distance() == pytest.approx(6**0.5)


@CHECKS.add
def parameters_that_train_in_no_round_are_refused(rank: int) -> None:
    model = mlp()
    optimizers = [
        wrap(model[0].parameters(), local_sgd(2), model=model),
        SGD([model[2].weight], 0.1),
    ]
    with pytest.raises(RuntimeError, match=r"1 parameters .* in no round.*: 2.weight\. Wrap each"):
        step_all(model, optimizers, rank)


@CHECKS.add
def a_backbone_outside_of_the_optimizer_may_be_loaded(rank: int) -> None:
    model = mlp()
    optimizer = wrap(model[2].parameters(), local_sgd(1), model=model)
    step_all(model, [optimizer], rank, steps=1)
    model[0].load_state_dict(mlp(seed=5)[0].state_dict())
    step_all(model, [optimizer], rank)
    assert optimizer.rounds == 4


@CHECKS.add
def parameters_that_are_updated_by_hand_are_refused(rank: int) -> None:
    model = mlp()
    optimizer = wrap(model[2].parameters(), local_sgd(1), model=model)

    def update(*_: object) -> None:
        model[0].bias.data.sub_(model[0].bias.grad)

    optimizer.register_step_pre_hook(update)
    with pytest.raises(RuntimeError, match=r"keep changing.*: 0.bias\. Give them to the wrapped"):
        step_all(model, [optimizer], rank)


@CHECKS.add
def a_target_network_inside_the_model_needs_no_wrapper(rank: int) -> None:
    online, target = mlp(), mlp()
    optimizer = wrap(online.parameters(), local_sgd(2), model=nn.ModuleList([online, target]))
    for _ in range(2):
        step_all(online, [optimizer], rank)
        target.load_state_dict(online.state_dict())
    mean = of_all(flat(target)).mean(0)
    with optimizer.averaged():
        assert_close(flat(target), mean)


@CHECKS.add
def the_garbage_collector_does_not_decide_what_is_averaged(rank: int) -> None:
    model = mlp()
    old = wrap(model[0].parameters(), model=model)
    step_all(model, [old], rank)
    new = wrap(model[2].parameters(), model=model, broadcast=False)
    if rank == 0:
        del old
        gc.collect()
    mean = of_all(flat(model)).mean(0)
    with new.averaged():
        assert_close(flat(model), mean)


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
