"""Which tensor is which, what the mean model is, and workers that are not finite (C10 to C12).

One job of four ranks runs all checks; each asserts on every rank.
"""

from __future__ import annotations

import copy
import gc
import tempfile
import warnings
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parametrizations, parametrize
from torch.optim import SGD
from torch.testing import assert_close

from consensus_opt import (
    ConsensusOptimizer,
    NotFiniteError,
    PeerError,
    RankMismatchError,
    checkpoint,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, attempt
from tests.support.problems import flat, loss_of, mlp, same, train

CHECKS, NEVER = Checks(), local_sgd(1000)


def wrap(parameters: Any, method: Any = NEVER, **options: Any) -> ConsensusOptimizer:
    return ConsensusOptimizer(SGD(parameters, 0.1, momentum=0.5), method, timeout=30, **options)


def of_all(tensor: Tensor) -> Tensor:
    rows = tensor.new_empty((4, *tensor.shape))
    dist.all_gather(list(rows), tensor.detach().contiguous())
    return rows


def is_equal(tensor: Tensor) -> bool:
    return bool((of_all(tensor) == tensor).all())


def square_net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(3)))


def step_all(model: nn.Module, optimizers: list[Any], rank: int, steps: int = 3) -> None:
    for step in range(steps):
        model.zero_grad()
        loss_of(model, rank, step).backward()
        for optimizer in optimizers:
            optimizer.step()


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
            with pytest.warns(UserWarning, match="pieces of a weight would be averaged"):
                wrap([piece], broadcast=False)
        optimizer = wrap([piece, bias], broadcast=False, **ways)
        assert optimizer.consensus_distance() == pytest.approx(6**0.5)
        optimizer.step()
        assert optimizer.consensus_distance() == pytest.approx(6**0.5)


@CHECKS.add
def parameters_that_train_in_no_round_are_named(rank: int) -> None:
    model = mlp()
    optimizers = [
        wrap(model[0].parameters(), local_sgd(2), model=model),
        SGD([model[2].weight], 0.1),
    ]
    with pytest.warns(UserWarning, match=r"1 parameters .* in no round.*: 2.weight\. Wrap each"):
        step_all(model, optimizers, rank)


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


@CHECKS.add
def two_optimizers_share_a_transport_and_leave_the_mean_in_any_order(rank: int) -> None:
    ends, method = [], gossip_sgd("ring", 2, overlap=True)
    for transport in (None, TorchTransport()):
        model = mlp().append(nn.BatchNorm1d(3, affine=False))
        both = [
            wrap(model[i].parameters(), method, model=model, transport=transport) for i in (0, 2)
        ]
        for leaving in (both, both[::-1]):
            step_all(model, both, rank)
            own = copy.deepcopy(model.state_dict())
            for optimizer in both:
                optimizer.eval()
            assert is_equal(flat(model))
            for optimizer in leaving:
                optimizer.train()
            assert same(model.state_dict(), own)
        ends.append(own)
    assert same(*ends)


@CHECKS.add
def a_model_that_is_added_before_the_first_step_starts_from_rank_0(rank: int) -> None:
    model, ema = mlp(rank), mlp(rank)
    optimizer = wrap(model.parameters(), model=model)
    optimizer.models.append(ema)
    assert same(flat(ema), flat(mlp(0)))
    train(model, optimizer, range(2), rank)
    optimizer.models.extend([later := copy.deepcopy(model)])
    assert same(flat(later), flat(model))


@CHECKS.add
def an_added_model_keeps_its_experts_and_what_a_resumed_run_has_loaded(rank: int) -> None:
    model, ema = mlp(), mlp(rank)
    model[2].weight.allreduce = False
    first, resumed = (wrap(model.parameters(), model=model) for _ in range(2))
    train(model, first, range(2), rank)
    resumed.models.append(ema)
    assert same([ema[0].weight, ema[2].weight], [mlp(0)[0].weight, mlp(rank)[2].weight])
    resumed.load_state_dict(first.state_dict())
    assert same(flat(ema), flat(mlp(rank)))


class Swapping(nn.Linear):
    """Evaluates with other weights, as modules do that keep their own moving average."""

    def train(self, mode: bool = True) -> Swapping:
        if mode != self.training:
            other, self.other = self.other, self.weight.detach().clone()
            self.weight.data.copy_(other)
        return super().train(mode)


class MergingInEval(nn.Linear):
    """Merges only in its own eval(), which that of a parent does not call."""

    def eval(self) -> MergingInEval:
        self.train(False).weight.data += self.bias.data
        self.merged = True
        return self

    def train(self, mode: bool = True) -> MergingInEval:
        self.weight.data -= self.bias.data * getattr(self, "merged", False)
        self.merged = False
        return super().train(mode)


@CHECKS.add
def modules_that_are_in_eval_mode_already_keep_their_weights(rank: int) -> None:
    torch.manual_seed(rank)
    model = nn.Sequential(Swapping(2, 2), MergingInEval(2, 2), MergingInEval(2, 2))
    model[0].other, own = torch.full((2, 2), float(rank)), flat(model)
    optimizer = wrap(model.parameters(), model=model, broadcast=False)
    optimizer.step()
    model.eval()[2].eval()
    with optimizer.averaged():
        assert (model[0].weight == 1.5).all()
    assert_close(flat(model.train()), own)


@CHECKS.add
def the_saved_mean_has_the_layers_of_another_optimizer(rank: int) -> None:
    model = mlp()
    both = [wrap(model[i].parameters(), model=model) for i in (0, 2)]
    step_all(model, both, rank)
    mean = {name: of_all(tensor).mean(0) for name, tensor in model.state_dict().items()}
    with tempfile.TemporaryDirectory() as folder:
        checkpoint.save_mean(f"{folder}/mean.pt", model, both[1])
        if rank == 0:
            assert_close(torch.load(f"{folder}/mean.pt"), mean)


@CHECKS.add
def a_buffer_with_nan_stays_local_and_one_from_inference_mode_does_not(rank: int) -> None:
    model = mlp()
    model.mask = nn.Parameter(torch.tensor([0.0, -torch.inf]))  # on purpose: no warning
    optimizer = wrap(model.parameters(), model=model)
    model.register_buffer("spoilt", torch.tensor(torch.nan if rank == 1 else 1.0))
    with torch.inference_mode():
        model.register_buffer("seen", torch.tensor(2.0 * rank))
    with pytest.warns(UserWarning, match=r"workers \[1\] have NaN in buffers"):
        optimizer.synchronize()
    assert (model.spoilt.isnan(), model.seen) == (rank == 1, 3)


@CHECKS.add
def masks_and_unit_vectors_are_those_of_worker_0(rank: int) -> None:
    model = mlp(rank)
    model.register_buffer("mask", torch.eye(4)[rank] + torch.eye(4)[rank - 1])
    model.register_buffer("keys", nn.functional.normalize(torch.randn(5, 3), dim=0))
    first = [of_all(buffer)[0] for buffer in model.buffers()]
    with wrap(model.parameters(), model=model, broadcast=False).averaged():
        assert same(list(model.buffers()), first)


@CHECKS.add
def spectral_norms_fit_the_mean_weight(rank: int) -> None:
    for normalized in (parametrizations.spectral_norm, nn.utils.spectral_norm):
        torch.manual_seed(rank)
        model = normalized(nn.Linear(6, 6, bias=False)).eval()
        with wrap(model.parameters(), model=model, broadcast=False).averaged():
            weight = model(torch.eye(6))
        assert is_equal(weight)
        assert torch.linalg.matrix_norm(weight, 2).item() == pytest.approx(1, abs=0.05)


@CHECKS.add
def buffers_are_averaged_over_all_ranks_of_all_machines(rank: int) -> None:
    model = DDP(mlp())
    optimizer = wrap(model.parameters(), model=model, replica_size=2)
    model.register_buffer("statistics", torch.full((4,), 8.0 * (rank == 3)))
    model.register_buffer("cache", torch.ones(1 + rank % 2), persistent=False)
    with optimizer.averaged():
        assert model.statistics.tolist() == [2.0] * 4


@CHECKS.add
def torchs_caches_of_weights_follow_the_mean(rank: int) -> None:
    model, x = mlp(rank), torch.ones(6)
    parametrizations.weight_norm(model[2])
    optimizer = wrap(model.parameters(), model=model, broadcast=False)
    with torch.autocast("cpu"), parametrize.cached():
        own = model(x)
        with optimizer.averaged():
            assert is_equal(model(x).float())
        assert same(model(x), own)


@CHECKS.add
def writes_to_the_mean_model_are_not_undone_silently(rank: int) -> None:
    model = mlp(rank)
    optimizer = wrap(model.parameters(), model=model, broadcast=False)
    for write in (lambda: model.load_state_dict(mlp(9).state_dict()), model[2].bias.data.neg_):
        optimizer.eval()
        write()
        with pytest.warns(UserWarning, match=r"were changed after optimizer.eval\(\).*bias"):
            optimizer.train()
    with optimizer.averaged():  # as scripts do that evaluate a moving average
        mean = copy.deepcopy(model.state_dict())
        model.load_state_dict(mlp(9).state_dict())
        model.load_state_dict(mean)


@CHECKS.add
def a_worker_that_is_not_finite_is_named_and_spoils_nobody(rank: int) -> None:
    methods = (local_sgd(2), dppf(2), diloco(2), local_sgd(2, delay=1, compress="int8"))
    for method, bad in zip(methods, [torch.nan, torch.inf] * 2, strict=True):
        model = mlp()
        model.table = nn.Parameter(torch.zeros(100_000))
        optimizer = wrap(model.parameters(), method, model=model, total_steps=9)
        train(model, optimizer, range(3), rank)
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        model.table.data[54_321] = bad if rank == 2 else 0.0
        for call in (optimizer.step, optimizer.synchronize, optimizer.eval):
            with pytest.raises(NotFiniteError, match=r"workers \[2\] have NaN") as raised:
                call()
        assert raised.value.ranks == (2,)
        assert flat(model).isfinite().all() == (rank != 2)
        model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1])
        train(model, optimizer, range(3, 7), rank)
        assert flat(model).isfinite().all()


@CHECKS.add
def in_gossip_all_ranks_hear_of_a_worker_that_is_not_finite(rank: int) -> None:
    model = mlp()
    optimizer = wrap(model.parameters(), gossip_sgd("ring"))
    train(model, optimizer, range(2), rank)
    model[0].bias.data[0] = torch.nan if rank == 2 else 0.0
    dist.barrier()
    with pytest.raises((NotFiniteError, PeerError, RankMismatchError), match=r"workers \[2\] have"):
        train(model, optimizer, range(2, 6), rank)
    assert flat(model).isfinite().all() == (rank != 2)


def run_checks(rank: int) -> dict[str, tuple[bool, Any]]:
    warnings.filterwarnings("error", module="consensus_opt")
    return {name: attempt(partial(check, rank)) for name, check in CHECKS.items()}


@pytest.fixture(scope="module")
def ranks() -> list[dict[str, tuple[bool, Any]]]:
    return run_ranks(4, run_checks, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
