"""Buckets: every element is mixed exactly once, whatever the tensors look like (C6)."""

import copy
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import hypothesis.strategies as st
import numpy as np
import pytest
import torch
from hypothesis import given
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    dppf,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.methods.schedules import Constant
from consensus_opt.topology import topology
from consensus_opt.transports.buckets import Buckets
from tests.support.problems import same
from tests.support.thoroughness import examples

DTYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64]
TOLERANCE = {torch.float16: 2e-3, torch.bfloat16: 2e-2, torch.float64: 1e-12}
RULES = ["all", "ring", "one_peer_exponential", "base2"]


@dataclass(frozen=True)
class Kind:
    """One tensor to lay out: its shape behind the workers' axis, and how it lies in memory."""

    shape: tuple[int, ...]
    layout: str
    dtype: torch.dtype

    def make(self, n: int, seed: int) -> Tensor:
        """Workers' values, shape ``(n, *shape)``."""
        generator = torch.Generator().manual_seed(seed)
        values = torch.randn(n, *self.shape, 2, generator=generator, dtype=torch.float64)
        full = torch.view_as_complex(values) if self.dtype.is_complex else values[..., 0]
        return LAYOUTS[self.layout](full.to(self.dtype).contiguous())


def channels_last(values: Tensor) -> Tensor:
    """The second axis behind the workers' goes to the end of the memory."""
    if values.dim() < 4:
        return values
    return values.movedim(1, -1).contiguous().movedim(-1, 1)


def transposed(values: Tensor) -> Tensor:
    if values.dim() < 3:
        return values
    return values.transpose(-1, -2).contiguous().transpose(-1, -2)


def gapped(values: Tensor) -> Tensor:
    """Every second element of a larger tensor."""
    return torch.stack([values, torch.full_like(values, torch.nan)], -1)[..., 0]


def inside(values: Tensor) -> Tensor:
    """The middle of a larger storage."""
    pad = values.new_full((3,), torch.nan)
    return torch.cat([pad, values.flatten(), pad])[3 : 3 + values.numel()].view(values.shape)


LAYOUTS: dict[str, Callable[[Tensor], Tensor]] = {
    "contiguous": lambda values: values,
    "channels_last": channels_last,
    "transposed": transposed,
    "gapped": gapped,
    "inside": inside,
}
SHAPES = st.sampled_from([(), (1,), (0,), (3,), (2, 3), (1, 5), (3, 0, 2), (2, 3, 2, 2), (7, 1, 3)])


def models(dtypes: list[torch.dtype]) -> st.SearchStrategy[list[Kind]]:
    kinds = st.builds(Kind, SHAPES, st.sampled_from(list(LAYOUTS)), st.sampled_from(dtypes))
    return st.lists(kinds, min_size=1, max_size=7)


MODELS = models(DTYPES)


def tensors_of(kinds: list[Kind], n: int) -> list[Tensor]:
    return [kind.make(n, seed) for seed, kind in enumerate(kinds)]


@examples(150)
@given(MODELS, st.integers(1, 100))
def test_each_element_is_in_a_bucket_exactly_once(kinds: list[Kind], bucket_bytes: int) -> None:
    tensors = [tensor[0] for tensor in tensors_of(kinds, 1)]
    expected = [(t + (1 + 1j if t.is_complex() else 1)).clone() for t in tensors]
    places = [(t.data_ptr(), t.shape, t.stride()) for t in tensors]
    buckets = Buckets(tensors, bucket_bytes=bucket_bytes)
    buckets.load()
    for number in range(len(buckets)):
        values = buckets.read(number)
        largest = max(bucket_bytes, values.element_size())
        assert 0 < values.numel() * values.element_size() <= largest
        buckets.write(number, values.add_(1))
    buckets.store()
    assert same(tensors, expected)
    assert [(t.data_ptr(), t.shape, t.stride()) for t in tensors] == places
    assert list(map(id, buckets.tensors)) == list(map(id, tensors))
    assert not buckets.has_moved()


def test_large_tensors_are_sent_from_where_they_lie_and_small_ones_together() -> None:
    tensors = [torch.ones(3), torch.ones(1 << 20), torch.ones(2, 5), torch.ones(7)]
    buckets = Buckets(tensors, bucket_bytes=3 << 20)
    found = [buckets.read(number) for number in range(len(buckets))]
    assert [len(values) for values in found] == [3 << 18, 1 << 18, 20]
    assert found[0].data_ptr() == tensors[1].data_ptr()
    assert found[2].data_ptr() not in [tensor.data_ptr() for tensor in tensors]  # a copy


def test_a_sample_of_a_large_model_has_about_its_norm_and_that_of_a_small_one_is_all_of_it() -> (
    None
):
    generator = torch.Generator().manual_seed(0)
    sizes = (1 << 21, 7, 1 << 10, 100_000)
    tensors = [torch.randn(size, generator=generator) * (1 + size % 3) for size in sizes]
    (sample,) = Buckets(tensors).sample().values()
    assert len(sample) < 1 << 19
    assert float(sample.norm()) == pytest.approx(float(torch.cat(tensors).norm()), rel=0.01)
    assert same([*Buckets(tensors[1:]).sample().values()], [torch.cat(tensors[1:])])


@pytest.mark.parametrize("columns", [2, 3, 5, 9, 11, 49, 1024])
def test_a_sample_sees_all_columns_alike(columns: int) -> None:
    tensor = torch.zeros(21_000_000 // columns, columns)
    tensor[:, 0] = 1.0
    (sample,) = Buckets([tensor]).sample().values()
    assert float(sample.norm()) == pytest.approx(float(tensor.norm()), rel=0.05)


def mixing_rule(rule: str, n: int) -> tuple[Method, np.ndarray[Any, Any]]:
    if rule == "all":
        return local_sgd(1), np.full((n, n), 1 / n)
    return gossip_sgd(rule), topology(rule).mixing(n, 0).weights


@examples(100)
@given(MODELS, st.integers(1, 6), st.sampled_from(RULES), st.booleans())
def test_R088_R123_R124_R127_each_element_is_mixed_once_with_its_weights_and_its_mean_is_kept(
    kinds: list[Kind], n: int, rule: str, tied: bool
) -> None:
    method, weights = mixing_rule(rule, n)
    tensors = tensors_of(kinds, n)
    if tied:
        tensors.append(tensors[0])
    before = [tensor.to(torch.complex128).numpy().copy() for tensor in tensors]
    strides = [tensor.stride() for tensor in tensors]
    parameters = [nn.Parameter(tensor) for tensor in tensors]
    frozen = nn.Parameter(torch.arange(float(n)).unsqueeze(-1), requires_grad=False)
    unique = list(dict.fromkeys([*parameters, frozen]))
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(unique), method, transport=StackedTransport(n), broadcast=False
    )
    optimizer.step()
    for parameter, rows, stride in zip(parameters, before, strides, strict=True):
        tolerance = TOLERANCE.get(parameter.dtype, 1e-5)
        after = parameter.detach().to(torch.complex128).numpy()
        np.testing.assert_allclose(
            after, np.tensordot(weights, rows, 1), rtol=tolerance, atol=tolerance
        )
        np.testing.assert_allclose(after.mean(0), rows.mean(0), rtol=tolerance, atol=tolerance)
        assert parameter.stride()[1:] == stride[1:]
        assert parameter.requires_grad
        assert parameter.is_leaf
        assert parameter.grad_fn is None
    assert frozen[:, 0].tolist() == list(range(n))
    assert not frozen.requires_grad


@examples(50)
@given(models([torch.float32, torch.float64, torch.complex64]), st.integers(2, 5))
@pytest.mark.filterwarnings("ignore:workers are pushed to a radius")
def test_the_push_is_along_the_whole_vector_of_all_tensors(kinds: list[Kind], n: int) -> None:
    tensors = tensors_of(kinds, n)
    wide = [tensor.to(torch.complex128).reshape(n, -1) for tensor in tensors]
    differences = [values - values.mean(0) for values in wide]
    radius = torch.cat(differences, 1).abs().square().sum(1, keepdim=True).sqrt()
    weight = 0.3 - 0.5 / torch.where(radius > 0, radius, torch.inf)
    parameters = [nn.Parameter(tensor) for tensor in tensors]
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(parameters),
        dppf(alpha=0.3, lam=Constant(0.5), period=1),
        transport=StackedTransport(n),
        broadcast=False,
    )
    optimizer.step()
    for parameter, values, difference in zip(parameters, wide, differences, strict=True):
        after = parameter.detach().to(torch.complex128).reshape(n, -1)
        # A short radius magnifies what rounding does to its direction.
        error = (after - (values - weight * difference)).abs() * radius.clamp(max=1)
        assert (error < 1e-5).all()


def conv_net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Conv2d(4, 5, 2))


def averaged_once(model: nn.Module) -> ConsensusOptimizer:
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(1))
    with optimizer.averaged():
        pass
    return optimizer


@pytest.mark.parametrize("method", [local_sgd(1), gossip_sgd("ring"), dppf(1, alpha=0.1, lam=0.5)])
def test_R122_parameters_stay_where_they_are_in_all_that_an_optimizer_does(method: Method) -> None:
    """Their memory, storage and address, so that other processes and CUDA graphs see them."""
    values = [torch.arange(4.0).unsqueeze(-1).repeat(1, 3), torch.rand(4, 3, 2, 5, 5)]
    values[1] = channels_last(values[1])
    parameters = [nn.Parameter(value) for value in values]
    parameters[0].share_memory_()

    def places() -> list[tuple[Any, ...]]:
        return [(p.data_ptr(), p.untyped_storage().data_ptr(), p.stride()) for p in parameters]

    before, seen = places(), parameters[0].detach().numpy()
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(parameters), method, transport=StackedTransport(4), broadcast=False
    )
    optimizer.step()
    parameters[1].requires_grad_(False)
    optimizer.step()
    with optimizer.averaged():
        assert places() == before
        assert (seen == seen[0]).all()
    optimizer.synchronize()
    assert places() == before
    assert (seen == seen[0]).all()
    assert parameters[0].is_shared()


@pytest.mark.parametrize("change", ["dtype", "data", "replaced"])
def test_a_model_that_changed_between_rounds_is_laid_out_anew(change: str) -> None:
    parameter = nn.Parameter(torch.arange(4.0).unsqueeze(-1).repeat(1, 3))
    other = nn.Parameter(torch.ones(4, 2))
    inner = torch.optim.SGD([parameter, other])
    optimizer = ConsensusOptimizer(
        inner, local_sgd(1), transport=StackedTransport(4), broadcast=False
    )
    optimizer.step()
    fresh = torch.tensor([[2.0], [4.0], [6.0], [8.0]])
    if change == "dtype":
        parameter.data = fresh.double()
    elif change == "data":
        parameter.data = fresh
    else:
        parameter = inner.param_groups[0]["params"][0] = nn.Parameter(fresh)
    kept = parameter.dtype
    optimizer.step()
    assert parameter.dtype == kept
    assert same(parameter.detach(), torch.full((4, 1), 5.0, dtype=kept))
    assert same(other.detach(), torch.ones(4, 2))


@pytest.mark.parametrize("how", ["pickle", "deepcopy"])
def test_a_copy_of_a_flattened_optimizer_is_about_one_model(how: str) -> None:
    model = nn.Sequential(*(nn.Linear(32, 32) for _ in range(8)))
    optimizer = averaged_once(model)
    size = sum(p.numel() * p.element_size() for p in model.parameters())
    if how == "pickle":
        assert len(pickle.dumps(optimizer)) < 1.5 * size
        return
    twin = copy.deepcopy(optimizer)
    parameters = [p for group in twin.param_groups for p in group["params"]]
    storages = {p.untyped_storage().data_ptr(): p.untyped_storage() for p in parameters}
    assert sum(storage.nbytes() for storage in storages.values()) == size


def test_R059_a_round_leaves_no_autograd_history_and_gradients_stay_where_they_are() -> None:
    model = conv_net()
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(1), broadcast=False
    )
    model(torch.ones(1, 3, 8, 8)).sum().backward()
    gradients = [p.grad for p in model.parameters()]
    optimizer.step()
    with optimizer.averaged():
        pass
    assert all(p.grad is g for p, g in zip(model.parameters(), gradients, strict=True))
    assert all(p.is_leaf and p.requires_grad for p in model.parameters())
    model(torch.ones(1, 3, 8, 8)).sum().backward()


def test_a_stacked_parameter_without_a_row_for_each_worker_is_refused() -> None:
    with pytest.raises(ValueError, match=r"shape \(3, 2\).*needs one row a worker.*\(4,\)"):
        Buckets([torch.zeros(3, 2)], batch=(4,))
