"""``quantized_gradients()`` under fully_shard: 4 ranks are 2 replicas of 2 shards.

The oracle is a twin without consensus, whose shards of the gradients go through the reference.
"""

import functools
import tempfile
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import ConsensusOptimizer, Method, local_sgd, quantized_gradients
from consensus_opt.gradient_sync import buckets as gradient_buckets
from consensus_opt.gradient_sync.reference import Reference
from consensus_opt.integrations import fsdp
from tests.distributed.integrations.test_fsdp import groups_of, loss, mesh_of_four, sharded, train
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, run_checks
from tests.support.problems import batch
from tests.support.quantized import flip_a_bit, warning_of
from tests.support.shared_jobs import selected

CHECKS = Checks()
FOUR_BITS = quantized_gradients()
pairs = functools.cache(mesh_of_four)


def wrap(model: nn.Module, method: Method = FOUR_BITS, mesh: Any = None) -> ConsensusOptimizer:
    inner = torch.optim.AdamW(groups_of(model), lr=0.01)
    return fsdp.consensus(model, inner, method, mesh or pairs(), timeout=30)


def of_replicas(values: Tensor, mesh: Any = None) -> list[Tensor]:
    group = (mesh or pairs())["replica"].get_group()
    rows = [torch.empty_like(values) for _ in range(group.size())]
    dist.all_gather(rows, values.contiguous(), group)
    return rows


def shards_of(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().to_local().flatten() for p in model.parameters()])


def follows_the_reference(
    make: Callable[[], Any], backward: Callable[[Any, int], None], mesh: Any = None
) -> ConsensusOptimizer:
    model, twin = make(), make()
    optimizer = wrap(model, mesh=mesh)
    references = [Reference.of(p.to_local(), optimizer.transport.size) for p in model.parameters()]
    for step in range(3):
        twin.load_state_dict(model.state_dict())
        for each in twin, model:
            each.zero_grad()
            backward(each, step)
        for p, own, reference in zip(
            model.parameters(), twin.parameters(), references, strict=True
        ):
            used = any(of_replicas(torch.tensor([own.grad is not None]), mesh))
            assert (p.grad is not None) == used
            local = (torch.zeros_like(own) if own.grad is None else own.grad).to_local()
            if used and local.numel():
                assert torch.equal(p.grad.to_local(), reference.mean(of_replicas(local, mesh)))
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
    assert torch.equal(*of_replicas(shards_of(model), mesh)[-2:])
    return optimizer


@CHECKS.add
def one_bit_in_a_loaded_shard_is_found(rank: int) -> None:
    model = sharded(pairs())
    optimizer = wrap(model)
    with warning_of(rank, "step 8 found that worker 1 differs", "'first.weight'"):
        for step in range(8):
            if (step, rank) == (6, 3):
                saved = {name: each.clone() for name, each in model.state_dict().items()}
                flip_a_bit(saved["first.weight"].to_local())
                model.load_state_dict(saved)
            optimizer.zero_grad()
            loss(model, rank, step).backward()
            optimizer.step()


@CHECKS.add
def shards_hold_the_mean_when_backward_returns(rank: int) -> None:
    def backward(model: Any, step: int) -> None:
        model.middle.bias.requires_grad_(step > 0)
        loss(model, rank, step).backward()

    follows_the_reference(lambda: sharded(pairs(), checkpointed=True), backward)
    follows_the_reference(lambda: sharded(pairs(), half=True), backward)
    four = init_device_mesh("cpu", (4, 1), mesh_dim_names=("replica", "shard"))
    follows_the_reference(lambda: sharded(four), backward, four)


@CHECKS.add
def accumulation_sends_once(rank: int) -> None:
    def bytes_sent(parts: int, switch: str) -> int:
        def backward(model: Any, step: int) -> None:
            for part in range(parts):
                getattr(model, switch)(part == parts - 1)
                loss(model, rank, parts * step + part).backward()

        return follows_the_reference(lambda: sharded(pairs()), backward).bytes_sent

    once = bytes_sent(1, "set_requires_gradient_sync")
    assert bytes_sent(2, "set_requires_gradient_sync") == once > 0
    assert bytes_sent(2, "set_requires_all_reduce") == once


@CHECKS.add
def a_mask_in_a_later_hook_stays(rank: int) -> None:
    def mask(parameter: Any) -> None:
        parameter.grad.to_local()[::2] = 0

    def backward(model: Any, step: int) -> None:
        for parameter in () if step else model.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(mask)
        loss(model, rank, step).backward()

    follows_the_reference(lambda: sharded(pairs()), backward)


class Layers(nn.Module):
    """Sharded layers, of which each pass chooses some."""

    def __init__(self, mesh: Any = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(6, 6) for _ in range(4))
        for module in (*self.layers, self):
            fully_shard(module, mesh=mesh or pairs()["shard"])

    def forward(self, x: Tensor, *chosen: int) -> Tensor:
        for number in chosen:
            x = torch.tanh(self.layers[number](x))
        return x.square().mean()


@CHECKS.add
def replicas_may_use_different_layers(rank: int) -> None:
    def backward(model: Any, step: int) -> None:
        model(batch(rank, step)[0], *((0, 1, 2) if rank < 2 else (2, 0))).backward()

    follows_the_reference(Layers, backward)


@CHECKS.add
def a_gradient_that_is_reduced_twice_is_sent_whole(rank: int) -> None:
    model, twin = Layers(), Layers()
    optimizer = wrap(model, quantized_gradients(8))
    for step in range(2):  # the second pass knows the order, and starts its buckets early
        for each in twin, model:
            each.zero_grad()
            x = batch(rank, step)[0]
            decay = sum(p.square().sum() for p in each.parameters()) if step and rank < 2 else 0.0
            total = each(x, 0, 1, 2, 3)
            (total + decay.full_tensor() if isinstance(decay, Tensor) else total).backward()
    for p, own in zip(optimizer.models[0].parameters(), twin.parameters(), strict=True):
        mean = torch.stack(of_replicas(own.grad.to_local())).mean(0)
        assert (p.grad.to_local() - mean).abs().max() < 0.02 * mean.abs().max()
        assert torch.equal(*of_replicas(p.grad.to_local()))


def assert_near_hsdp(prepare: Callable[[Any], None], backward: Callable[[Any], None]) -> None:
    """``prepare`` is called before the optimizer is wrapped."""
    ours, plain = Layers(), Layers(pairs())
    for model in ours, plain:
        prepare(model)
    optimizer = wrap(ours, quantized_gradients(8))
    for model in ours, plain:
        backward(model)
    optimizer.step()
    for found, exact in zip(ours.parameters(), plain.parameters(), strict=True):
        assert (found.grad is None) == (exact.grad is None)
        if exact.grad is not None:
            own, wanted = found.grad.to_local(), exact.grad.to_local()
            assert (own - wanted).abs().max() < 0.03 * wanted.abs().max()
            assert torch.equal(*of_replicas(own))


def divide_by(factor: float, model: Any) -> None:
    for module in model.layers[1:]:  # the first layer keeps the mean
        module.set_gradient_divide_factor(factor)
        module.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM


@CHECKS.add
def a_divide_factor_applies_to_the_sum_over_all_ranks_in_each_pass(rank: int) -> None:
    def backward(model: Any) -> None:
        for step in range(2):
            model(batch(rank, step)[0], 0, 1, 2, 3).backward()
            divide_by(3.0, model)

    def prepare(model: Any) -> None:
        divide_by(1.0, model)
        model.layers[1].set_all_reduce_hook(lambda reduced: reduced.mul_(5))

    assert_near_hsdp(prepare, backward)
    _optimizer = wrap(model := Layers())
    prepare(model)
    with pytest.raises(ValueError, match=r"factor is 1.0.* set_all_reduce_hook\(\) before"):
        backward(model)


@CHECKS.add
def fsdp_may_reduce_after_the_backward_pass(rank: int) -> None:
    """As a pipeline schedule does; the second time some layers have no gradient."""

    def backward(layers: range, model: Any) -> None:
        model.set_requires_gradient_sync(False)
        model(batch(rank, 0)[0], *layers).backward()
        model.set_requires_gradient_sync(True)
        for module in model.layers:
            module._get_fsdp_state()._fsdp_param_group.post_backward()
        if len(layers) == 4:
            assert torch.equal(*of_replicas(model.layers[0].weight.grad.to_local()))

    for layers in range(4), range(3):
        assert_near_hsdp(lambda _: None, functools.partial(backward, layers))


@CHECKS.add
def an_explicit_broadcast_covers_the_buffers(rank: int) -> None:
    model = Layers()
    model.register_buffer("queue", torch.full((2,), float(rank)))
    of_first_replica = of_replicas(model.queue)[0].clone()
    fsdp.consensus(model, torch.optim.SGD(model.parameters()), FOUR_BITS, pairs(), broadcast=True)
    assert torch.equal(model.queue, of_first_replica)


@CHECKS.add
def each_rank_keeps_its_buffers(rank: int) -> None:
    model = Layers()
    model.register_buffer("queue", torch.full((rank + 1,), float(rank)))
    wrap(model)
    assert model.queue.eq(rank).all()


@CHECKS.add
def buckets_start_during_the_backward_pass(rank: int) -> None:
    model = sharded(pairs())
    train(model, optimizer := wrap(model), rank, [0])
    exchange, counts = optimizer._worker.exchange, []
    before = exchange.count
    x = batch(rank, 1)[0].requires_grad_()
    model.first.register_full_backward_pre_hook(lambda *_: counts.append(exchange.count))
    model(x).sum().backward()
    assert before < counts[0] < exchange.count


@CHECKS.add
def a_checkpoint_resumes_bitwise_and_under_the_other_method(rank: int) -> None:
    def resume(folder: str, first: int, method: Method = FOUR_BITS) -> Any:
        model = sharded(pairs())
        optimizer = wrap(model, method)
        if first:
            fsdp.load(f"{folder}/{first}", model, optimizer)
        train(model, optimizer, rank, range(first, first + 2), parts=2, clip=0.3)
        fsdp.save(f"{folder}/{first + 2}", model, optimizer)
        return model, optimizer

    with tempfile.TemporaryDirectory() as own:
        dist.broadcast_object_list(folders := [own])
        model, optimizer = resume(folders[0], 0)
        train(model, optimizer, rank, range(2, 4), parts=2, clip=0.3)
        assert torch.equal(shards_of(resume(folders[0], 2)[0]), shards_of(model))
        assert not torch.equal(*of_replicas(shards_of(resume(folders[0], 4, local_sgd(9))[0])))
        assert torch.equal(*of_replicas(shards_of(resume(folders[0], 6)[0])))
        dist.barrier()


@CHECKS.add
def the_newest_optimizer_decides_what_is_sent(rank: int) -> None:
    model = sharded(pairs())
    first, second = wrap(model), wrap(model)
    train(model, second, rank, [0])
    assert first._worker.exchange.count == 0 < second.bytes_sent
    train(model, wrap(model, local_sgd(9)), rank, [1])
    assert not torch.equal(*of_replicas(shards_of(model)))
    ways = {"transport": second.transport, "shards": second.workers.shards}
    with pytest.raises(ValueError, match=r"shards= spans 2 ranks.* fsdp.consensus\(\)"):
        ConsensusOptimizer(second.inner, FOUR_BITS, **ways)


def with_small_buckets(rank: int, names: list[str]) -> dict[str, tuple[bool, Any]]:
    with mock.patch.object(gradient_buckets, "BUCKET_VALUES", 8):
        return run_checks(rank, {name: CHECKS[name] for name in names})


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    names = selected(request, CHECKS, "name")
    return run_ranks(4, with_small_buckets, names, timeout=200)


@pytest.mark.parametrize("name", CHECKS)
def test_R274_quantized_gradients(results: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, error in (each[name] for each in results):
        assert passed, error
