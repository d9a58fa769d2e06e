"""Gradients inside a node, as under Horovod and MPI: two ranks against the mean by hand.

The ranks have a default process group, which stands for the job's backend and for the script's own.
"""

import os
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import groupby
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint as recompute

from consensus_opt import ConsensusOptimizer, PeerError, RankMismatchError, local_sgd
from consensus_opt.backends import failure_detection, process_groups
from consensus_opt.backends.gradients.coordinator import Call, in_scripts_call
from consensus_opt.backends.node import inside_workers
from consensus_opt.backends.replicas import ReplicaTransport
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports import SoloTransport
from consensus_opt.transports.pipeline import Pipeline
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.launchers import Checks
from tests.support.shared_jobs import run_selected
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU

LAYERS, WIDTH, STEPS = 4, 8, 5
CHECKS = Checks()


def connect() -> Any:
    inside, gradients, requests = inside_workers(TorchTransport(timeout=60), [[0, 1]], 3)
    gradients.bucket_bytes = 4 * WIDTH * (WIDTH + 1)  # one layer
    return ReplicaTransport(inside, SoloTransport(), gradients, requests)


def wrap(model: nn.Module, transport: Any = None) -> Any:
    warnings.filterwarnings("ignore", "all 2 ranks are one worker")
    inner = torch.optim.SGD(model.parameters(), lr=0.0)
    return ConsensusOptimizer(inner, local_sgd(99), transport=transport or connect())


def layers() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))


def inputs(rank: int, step: int) -> Tensor:
    generator = torch.Generator().manual_seed(10 * step + rank)
    return torch.randn(3, WIDTH, generator=generator).requires_grad_()


def plain(model: Any, rank: int, step: int) -> None:
    model(inputs(rank, step)).square().sum().backward()


def assert_mean(
    rank: int,
    backward: Callable[[Any, int, int], None],
    build: Callable[[], Any] = layers,
    make_optimizers: Callable[[Any], list[Any]] = lambda model: [wrap(model)],
) -> None:
    """After ``backward`` of each step, gradients are the mean of those of two plain models."""
    model, alone = build(), [build(), build()]
    optimizers = make_optimizers(model)
    for step in range(STEPS):
        for own, each in (rank, model), *enumerate(alone):
            each.zero_grad()
            backward(each, own, step)
        for p, *theirs in zip(*(each.parameters() for each in (model, *alone)), strict=True):
            found = [each.grad for each in theirs if each.grad is not None]
            assert_close(p.grad, sum(found[1:], found[0]) / 2 if found else None)
        for optimizer in optimizers:
            optimizer.step()


def note_calls(transport: Any, log: list[Any]) -> None:
    start_mean = transport.start_mean
    transport.start_mean = lambda flat, out: log.append(flat.numel()) or start_mean(flat, out)


@CHECKS.add
def buckets_start_during_the_last_backward_pass(rank: int) -> None:
    model, log = layers(), list[Any]()
    optimizer = wrap(model)
    optimizer.backward_passes_per_step = 2
    note_calls(optimizer.transport.gradients, log)
    for layer in model:
        layer.register_full_backward_pre_hook(lambda *_: log.append("layer"))
    for step in range(3):
        log.clear()
        plain(model, rank, step)
        plain(model, rank, step)
        optimizer.step()
    assert log == ["layer"] * LAYERS + ["layer", WIDTH * (WIDTH + 1)] * LAYERS


@CHECKS.add
def layers_come_and_go(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        skipped = {(0, 2): [2], (0, 3): [1, 3], (1, 3): [1]}.get((rank, step), [])
        plain(nn.Sequential(*(m for i, m in enumerate(model) if i not in skipped)), rank, step)

    assert_mean(rank, backward)


@CHECKS.add
def a_hook_changes_a_gradient_that_was_sent(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        def scale(p: Any) -> None:
            p.grad.mul_(rank + 1)

        hooks = [p.register_post_accumulate_grad_hook(scale) for p in model.parameters() if rank]
        plain(model, rank, step)
        for hook in hooks:
            hook.remove()

    assert_mean(rank, backward)


@CHECKS.add
def a_pass_fails_on_one_rank_and_is_repeated(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        if (rank, step) == (1, 2):
            hidden = model[0](inputs(rank, 9))
            hidden.register_hook(lambda _: 1 / 0)
            with suppress(ZeroDivisionError):
                model[1:](hidden).sum().backward()
            model.zero_grad()
        plain(model, rank, step)

    assert_mean(rank, backward)


@CHECKS.add
def recomputed_layers_are_sent_once(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        x = inputs(rank, step)
        log.clear() if model is wrapped[0] else None
        for layer in model:
            x = recompute(layer, x, use_reentrant=True)
        x.square().sum().backward()

    def make_optimizers(model: Any) -> list[Any]:
        wrapped.append(model)
        note_calls((optimizer := wrap(model)).transport.gradients, log)
        return [optimizer]

    log, wrapped = list[int](), list[Any]()
    assert_mean(rank, backward, make_optimizers=make_optimizers)
    assert sum(log) == LAYERS * WIDTH * (WIDTH + 1)


@CHECKS.add
def any_dtype_and_strides(rank: int) -> None:
    def build() -> nn.Module:
        kinds = torch.float32, torch.bfloat16, torch.complex64, torch.float64
        tensors = [torch.ones(3, 5, dtype=kind) for kind in kinds]
        last = torch.ones(2, 3, 4, 5).to(memory_format=torch.channels_last)
        return nn.ParameterList(
            [*tensors, last, torch.ones(4, 6).t(), torch.ones(0), torch.ones(())]
        )

    def backward(model: Any, rank: int, step: int) -> None:
        if step == 3:
            model[0].data = model[0].data.double()
        factors = ((torch.arange(p.numel()).view(p.shape) % 7 + rank + step, p) for p in model)
        sum((factor * p).sum().real.float() for factor, p in factors).backward()

    assert_mean(rank, backward, build)


@CHECKS.add
def two_optimizers_get_their_gradients_in_different_orders(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        order = [0, 1, 2, 3] if rank else [2, 3, 0, 1]
        plain(nn.Sequential(*(model[i] for i in order)), rank, step)

    def make_optimizers(transport: Any, model: Any) -> list[Any]:
        return [wrap(model[:2], transport), wrap(model[2:], transport)]

    for shared in connect(), None:
        assert_mean(rank, backward, make_optimizers=partial(make_optimizers, shared))


@CHECKS.add
def gradients_of_different_optimizers_are_not_mixed(rank: int) -> None:
    model, transport = layers(), connect()
    optimizers = [wrap(layer, transport) for layer in model[:2]]
    plain(model[rank], rank, 0)
    with pytest.raises(RuntimeError, match="gradients of different optimizers"):
        optimizers[rank].step()


@CHECKS.add
def each_head_has_an_optimizer(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        plain(nn.Sequential(model[0], model[1 + (rank * step) % 3]), rank, step)

    assert_mean(rank, backward, make_optimizers=lambda model: [wrap(layer) for layer in model])


@CHECKS.add
def a_rank_that_is_behind_adds_no_old_gradient(rank: int) -> None:
    """Rank 1 has no batch for the first layer, and so it is one backward pass ahead."""
    model, alone = layers(), layers()
    optimizers = [wrap(model[0]), wrap(model[1])]
    for step in range(STEPS):
        alone.zero_grad()
        for each in 0, 1:
            optimizers[each].zero_grad()
            if each >= rank:
                plain(model[each], rank, step)
            for other in range(each + 1):
                plain(alone[each], other, step)
        for each, optimizer in enumerate(optimizers):
            optimizer.step()
            assert_close(model[each].weight.grad, alone[each].weight.grad / 2)


@CHECKS.add
def only_one_optimizer_sends_during_a_pass(rank: int) -> None:
    """NCCL needs one order of all-reduces, whichever optimizer a rank's pass reaches first."""
    model, log = layers(), list[Any]()
    optimizers = [wrap(model[:1]), wrap(model[1:])]
    for number, optimizer in enumerate(optimizers):
        transport = optimizer.transport.gradients
        transport.start_mean = lambda *a, n=number, call=transport.start_mean: (
            log.append(n) or call(*a)
        )
    for step in range(3):
        log.clear()
        plain(model[::-1] if rank else model, rank, step)
        for optimizer in optimizers:
            optimizer.step()
    assert [number for number, _ in groupby(log)] == [1, 0]


@CHECKS.add
def ranks_recompute_different_segments(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        x = inputs(rank, step)
        for layer in model[(rank + step) % 3 :]:
            x = recompute(partial(recompute, layer, use_reentrant=True), x, use_reentrant=True)
        x.square().sum().backward()

    assert_mean(rank, backward)


@CHECKS.add
def hooks_write_through_data(rank: int) -> None:
    """They are registered after ours: on the parameter, and on its node in the graph."""

    def mask(p: Any) -> None:
        p.grad.data[:3] = 0

    def add_hooks(model: Any) -> None:
        weight, bias = model[2].weight, model[3].bias
        weight.register_post_accumulate_grad_hook(mask)
        nodes.append(torch.autograd.graph.get_gradient_edge(bias).node)
        nodes[-1].register_hook(lambda *_: mask(bias))

    def backward(model: Any, rank: int, step: int) -> None:
        if step == 0:
            add_hooks(model)
        plain(model, rank, step)

    nodes = list[Any]()
    assert_mean(rank, backward)


@CHECKS.add
def a_rank_assigns_what_its_pass_did_not_reach(rank: int) -> None:
    model, alone = layers(), layers()
    optimizer = wrap(model)
    plain(model[rank:], rank, 0)
    if rank:
        model[0].bias.grad = torch.ones(WIDTH)
    optimizer.step()
    plain(alone, 0, 0)
    assert_close(model[0].bias.grad, (alone[0].bias.grad + 1) / 2)


@CHECKS.add
def a_rank_without_a_batch_assigns_while_its_partner_still_has_zeros(rank: int) -> None:
    model = layers()
    optimizer = wrap(model)
    model[0].bias.grad = torch.zeros(WIDTH)
    if rank:
        plain(model[1:], rank, 0)
    model[0].bias.grad = torch.full((WIDTH,), 1.0 + rank)
    optimizer.step()
    assert_close(model[0].bias.grad, torch.full((WIDTH,), 1.5))


@CHECKS.add
def clipping_on_all_ranks_sends_nothing_more(rank: int) -> None:
    model, log = layers(), list[int]()
    optimizer = wrap(model)
    plain(model, rank, 0)
    note_calls(optimizer.transport.gradients, log)
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    assert log == []


@CHECKS.add
def a_write_on_one_rank_is_averaged(rank: int) -> None:
    model = layers()
    optimizer = wrap(model)
    plain(model, rank, 0)
    mean = model[1].bias.grad.clone()
    if rank:
        model[1].bias.grad.add_(2)
    optimizer.step()
    assert_close(model[1].bias.grad, mean + 1)


@CHECKS.add
def a_step_that_one_rank_skips_raises_on_both(rank: int) -> None:
    model = layers()
    optimizer = wrap(model)
    plain(model, rank, 0)
    if rank == 0:
        optimizer.zero_grad()
    with pytest.raises(RankMismatchError, match=r"skip step\(\) on all ranks of a worker or on"):
        optimizer.step() if rank else plain(model, rank, 1)


@CHECKS.add
def our_timeout_does_not_limit_the_scripts_own_collective(rank: int) -> None:
    """As when rank 0 validates alone for an hour, and the others wait in ``hvd.barrier()``."""
    model = layers()
    optimizer = wrap(model)
    group = optimizer.transport.requests._group
    group.set_timeout(timedelta(seconds=0.05))
    time.sleep(0.5 if rank == 0 else 0)
    with in_scripts_call(Call.COLLECTIVE):
        dist.barrier()
    group.set_timeout(timedelta(seconds=60))
    plain(model, rank, 0)
    optimizer.step()


@CHECKS.add
def frozen_and_trained_layers_change_places(rank: int) -> None:
    def backward(model: Any, rank: int, step: int) -> None:
        model[:2].requires_grad_(step < 2)
        model[2:].requires_grad_(step >= 2)
        plain(model, rank, step)

    def build() -> nn.Module:
        (model := layers())[2:].requires_grad_(False)
        return model

    assert_mean(rank, backward, build)


@CHECKS.add
def the_scripts_own_groups_are_left_alone(rank: int) -> None:
    world = TorchTransport(timeout=60)
    before = dict(dist.distributed_c10d._world.pg_names)
    (transport,) = inside_workers(world, [[0, 1]], 1)
    assert set(dist.distributed_c10d._world.pg_names) <= set(before)
    store = dist.distributed_c10d._get_default_store()
    dist.destroy_process_group()
    transport.mean(values := torch.tensor([float(rank)]))
    dist.init_process_group("gloo", store=dist.PrefixStore("again", store), rank=rank, world_size=2)
    assert values.item() == 0.5


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 2, CHECKS)


@pytest.mark.parametrize("name", CHECKS)
def test_gradients_are_averaged(results: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, error in (each[name] for each in results):
        assert passed, error


def replace_equal_gradients(rank: int) -> bool:
    inside, gradients, requests = inside_workers(TorchTransport(timeout=60), [[0, 1, 2]], 3)
    model = layers()
    optimizer = wrap(model, ReplicaTransport(inside, SoloTransport(), gradients, requests))
    plain(model, rank, 0)
    clamped = [p.grad.clamp(-0.7, 0.7) for p in model.parameters()]
    for p, gradient in zip(model.parameters(), clamped, strict=True):
        p.grad = gradient.clone()
    optimizer.step()
    return all(map(torch.equal, (p.grad for p in model.parameters()), clamped, strict=True))


def test_gradients_that_three_ranks_replace_alike_stay_bitwise_identical() -> None:
    assert run_ranks(3, replace_equal_gradients) == [True] * 3


def lose_rank(rank: int, lost: int, how: str) -> Any:
    failure_detection._LAST_RANK_SECONDS = 0.1
    model = layers()
    optimizer = wrap(model)
    plain(model, rank, 0)
    optimizer.step()
    dist.barrier()
    if rank == lost:
        return os._exit(0) if how == "dead" else dist.barrier()
    if how == "silent":
        gloo = optimizer.transport.requests._group._get_backend(torch.device("cpu"))
        gloo._set_default_timeout(timedelta(seconds=0.5))
    with pytest.raises(PeerError) as raised:
        plain(model, rank, 1)
    return raised.value.ranks


@pytest.mark.parametrize(("lost", "how"), [(0, "dead"), (1, "silent")])
def test_a_lost_rank_is_named_in_the_backward_pass(lost: int, how: str) -> None:
    assert run_ranks_loosely(2, lose_rank, lost, how, lost=[lost])[1 - lost] == (lost,)


def on_simulated_gpus(rank: int) -> dict[str, tuple[int, int]]:
    """Count NCCL's calls and the host's waits; only the choice between them is real here."""
    gpu, calls, found = SimulatedGPU(), list[str](), {}

    def noted(real: Any, tensor: Tensor, *arguments: Any, **options: Any) -> Any:
        if tensor.is_cpu:
            return real(tensor, *arguments, **options)
        calls.append(real.__name__)
        return SimpleNamespace(wait=list)

    for name in {"all_reduce", "all_gather_single", "all_gather_into_tensor"} & set(dir(dist)):
        setattr(dist, name, partial(noted, getattr(dist, name)))
    vars(dist)["is_nccl_available"] = lambda: True
    vars(process_groups)["nccl"] = lambda *_: None

    def count(call: Callable[[], object]) -> tuple[int, int]:
        calls.clear()
        gpu.log.clear()
        call()
        return len(calls), sum(n for (_, kind, _), n in gpu.log.items() if kind == "host wait")

    def gather_in_background() -> None:
        pipeline = Pipeline([], 1, partial(transport.put_together, flat))
        pipeline.run_in_background(transport, DEVICE)
        pipeline.wait()

    for name, uuid in ("own GPU", rank), ("shared GPU", 0):
        vars(torch.cuda)["get_device_properties"] = lambda _, u=uuid: SimpleNamespace(uuid=u)
        transport, flat = connect(), torch.empty(64, device=DEVICE)
        transport.starts_in_thread = transport.takes_threads = True
        for first in "first ", "":  # the first call also tries the connection
            found[f"{name}: {first}mean"] = count(partial(transport.gradients.mean, flat))
            found[f"{name}: {first}gather"] = count(partial(transport.put_together, flat))
        found[f"{name}: background"] = count(gather_in_background)
    return found


def test_on_simulated_gpus_only_the_training_thread_calls_nccl() -> None:
    for found in run_ranks(2, on_simulated_gpus):
        assert found.pop("own GPU: mean") == found.pop("own GPU: gather") == (1, 0)
        assert found.pop("own GPU: first mean") == found.pop("own GPU: first gather") == (2, 0)
        assert set(found.values()) == {(0, 1)}
