"""What the mean model contains: added models, other optimizers' layers, special buffers, caches.

One job of four ranks runs all checks; each asserts on every rank.
"""

import copy
import tempfile
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parametrizations, parametrize
from torch.testing import assert_close

from consensus_opt import (
    checkpoint,
    gossip_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.four_workers import of_all, step_all, wrap
from tests.support.launchers import Checks
from tests.support.problems import flat, mlp, same, train
from tests.support.shared_jobs import run_selected

CHECKS = Checks()


def is_equal(tensor: Tensor) -> bool:
    return bool((of_all(tensor) == tensor).all())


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


@CHECKS.add
def an_added_model_keeps_what_is_loaded_after_it_was_added(rank: int) -> None:
    model, ema = mlp(), mlp(rank)
    first, resumed = (wrap(model.parameters(), model=model) for _ in range(2))
    train(model, first, range(2), rank)
    resumed.models.append(ema)
    ema.load_state_dict(mlp(9).state_dict())
    resumed.load_state_dict(first.state_dict())
    assert same(flat(ema), flat(mlp(9)))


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


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
