"""Under ``consensus-opt run`` all ranks get the same gradient norm, and each clips by its own."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import (
    clip_grad_norm_,
    clip_grads_with_norm_,
    get_total_norm,
)  # before the patch

from consensus_opt.prefix import patches
from consensus_opt.transports.tensors import local
from tests.prefix.test_local_steps import adam, are_equal, loss_of, network, of_ranks, options
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, run_checks
from tests.support.shared_jobs import selected

CHECKS = Checks()
STEPS, SPIKE, MAX_NORM = 30, 12, 0.25
OPTIONS = options("controlled_streaming", steps=None)


class Run(NamedTuple):
    """For each batch: what the script has got, and this rank's norm before and after that."""

    shown: Tensor
    before: Tensor
    after: Tensor


def gradients(model: nn.Module) -> list[Tensor]:
    return [each.grad for each in model.parameters()]


def norm_of(model: nn.Module) -> float:
    return torch.cat([local(each).flatten() for each in gradients(model)]).norm().item()


def run(clip: Callable[[Any], Any], skips_above: float = math.inf, model: Any = None) -> Run:
    """Train with one spike on rank 1."""
    model = model or DDP(network())
    optimizer = adam(model)
    rows = []
    for step in range(STEPS):
        model.zero_grad()
        factor = 1e4 if (dist.get_rank(), step) == (1, SPIKE) else 1.0
        (factor * loss_of(model, step)).backward()
        before = norm_of(model)
        shown = float(clip(model))
        rows.append([shown, before, norm_of(model)])
        if shown <= skips_above:
            optimizer.step()
    return Run(*torch.tensor(rows).T.contiguous())


def assert_one_late_spike(found: Run) -> None:
    assert are_equal(found.shown), of_ranks(found.shown)
    ((step,),) = (found.shown > 100).nonzero().tolist()
    assert SPIKE < step <= SPIKE + 4
    assert not are_equal(found.before[-1])


def assert_clips_at_once(found: Run) -> None:
    torch.testing.assert_close(found.after, found.before.clamp(max=MAX_NORM))


def clipping(model: nn.Module) -> Tensor:
    return clip_grad_norm_(model.parameters(), MAX_NORM)


@CHECKS.add
def the_curve_is_the_ranks_root_mean_square_of_an_earlier_step(rank: int) -> None:
    found = run(clipping)
    assert_one_late_spike(found)
    assert_clips_at_once(found)
    without_repeats = torch.tensor(list(dict.fromkeys(found.shown.tolist())))
    assert len(without_repeats) >= STEPS - 4
    expected = of_ranks(found.before).square().mean(0).sqrt()
    torch.testing.assert_close(without_repeats, expected[: len(without_repeats)])


@CHECKS.add
def all_ranks_skip_the_same_step(rank: int) -> None:
    assert_one_late_spike(run(clipping, skips_above=100))


@CHECKS.add
def a_script_that_skips_all_large_norms_goes_on_stepping(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    skipped = []
    for step in range(60):
        ddp.zero_grad()
        (loss_of(ddp, step) * (1e4 if 10 <= step < 30 else 1)).backward()
        if clipping(ddp) > 100:
            skipped.append(step)
        else:
            optimizer.step()
    assert len(skipped) == 20
    assert are_equal(torch.tensor(skipped))


@CHECKS.add
def clipping_in_two_calls_takes_the_ranks_own_norm(rank: int) -> None:
    def whole(model: nn.Module) -> Tensor:
        norm = get_total_norm(gradients(model))
        clip_grads_with_norm_(model.parameters(), MAX_NORM, norm)
        return norm

    def in_parts(model: nn.Module) -> Tensor:
        parts = [get_total_norm(gradients(each)) for each in (model.module[:2], model.module[2:])]
        norm = torch.stack(parts).norm()
        clip_grads_with_norm_(model.parameters(), MAX_NORM, total_norm=norm)
        return norm

    for clip in whole, in_parts:
        found = run(clip)
        assert_one_late_spike(found)
        assert_clips_at_once(found)


@CHECKS.add
def a_script_that_skips_or_scales_by_hand_is_protected(rank: int) -> None:
    def measures(model: nn.Module) -> Tensor:
        return clip_grad_norm_(model.parameters(), math.inf)

    def scales(model: nn.Module) -> float:
        norm = get_total_norm(gradients(model)).item()
        if norm > 2:
            torch._foreach_mul_(gradients(model), 2 / norm)
        return norm

    for found in run(measures, skips_above=100), run(scales):
        assert_one_late_spike(found)
        assert found.after.max() <= 10 * of_ranks(found.before[:SPIKE]).max()
        assert torch.equal(found.after[:SPIKE], found.before[:SPIKE])


@CHECKS.add
def rank_0_may_measure_alone_and_weights_keep_their_norm(rank: int) -> None:
    logged = []

    def clip(model: nn.Module) -> Tensor:
        if rank == 0:
            logged.append(get_total_norm(gradients(model)))
        moved = [each + rank for each in gradients(model)]
        expected = torch.cat([each.flatten() for each in moved]).norm()
        torch.testing.assert_close(get_total_norm(moved), expected)
        return clipping(model)

    found = run(clip)
    assert_one_late_spike(found)
    if rank == 0:
        torch.testing.assert_close(torch.stack(logged[4:]), found.before[4:])


@CHECKS.add
def compiled_clipping_is_one_graph(rank: int) -> None:
    compiled = torch.compile(
        lambda parameters: clip_grad_norm_(parameters, MAX_NORM),
        backend="aot_eager",
        fullgraph=True,
    )
    found = run(lambda model: compiled(list(model.parameters())))
    assert_one_late_spike(found)
    assert_clips_at_once(found)


@CHECKS.add
def sharded_gradients_have_a_sharded_norm(rank: int) -> None:
    def in_two_calls(model: nn.Module) -> Tensor:
        norm = get_total_norm(gradients(model)).full_tensor()
        clip_grads_with_norm_(model.parameters(), MAX_NORM, norm)
        return norm

    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("outer", "inner"))
    for clip in (lambda model: clipping(model).full_tensor()), in_two_calls:
        found = run(clip, model=fully_shard(network(), mesh=mesh))
        assert_one_late_spike(found)
        assert_clips_at_once(found)


def with_the_prefix(rank: int, names: list[str]) -> Any:
    patches.start(OPTIONS)
    return run_checks(rank, {name: CHECKS[name] for name in names})


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_ranks(2, with_the_prefix, selected(request, CHECKS, "name"), timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text
