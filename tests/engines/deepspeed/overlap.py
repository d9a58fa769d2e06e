"""Under ZeRO, the backward pass exchanges quantized gradients; each check asserts on the ranks."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from deepspeed import utils
from deepspeed.runtime.zero.config import DeepSpeedZeroConfig
from deepspeed.runtime.zero.stage_1_and_2 import DeepSpeedZeroOptimizer
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from consensus_opt.engines.deepspeed import gradients
from consensus_opt.integrations.deepspeed import initialize
from tests.engines.deepspeed.quantized import (
    PAIRS,
    assert_equal_on_all_ranks,
    assert_identical,
    exchange_of,
)
from tests.engines.deepspeed.rank import config, weights
from tests.support.engines import freeing, is_lowest_deepspeed
from tests.support.launchers import Checks

CHECKS = Checks()
LAYERS, WIDTH, LR = range(16), 10, 0.1
SMALL_BUCKETS = mock.patch.object(gradients, "BUCKET_VALUES", WIDTH * WIDTH + WIDTH)
"""A bucket has one layer, so each rank has more of them than can be in flight."""
EIGHT_BITS = PAIRS | {"bits": 8}
IN_FP32 = {"data_types": {"grad_accum_dtype": "fp32"}}


class Deep(nn.Module):
    """Its loss depends on the rank and on the number of the batch."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in LAYERS)

    def forward(
        self, rank: int, number: int, used: Sequence[int] = LAYERS, reentrant: bool = False
    ) -> Tensor:
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(4 * number + rank))
        x = x.to(self.layers[0].weight.dtype).requires_grad_()
        for layer in (self.layers[i] for i in used):
            x = x + (checkpoint(layer, x, use_reentrant=True) if reentrant else layer(x)).tanh() / 4
        return x.float().square().mean()


def make(stage: int, dtype: str = "fp32", size: Any = "auto", **more: Any) -> Any:
    """The biases have a parameter group of their own."""
    model, zero = Deep(), {"reduce_bucket_size": size, **more.pop("zero", {})}
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (2, 1)]
    made = config(stage, dtype, zero=zero, **{"consensus": PAIRS} | more)
    return initialize(model=model, optimizer=torch.optim.SGD(groups, LR), config=made)[0]


def backward(engine: Any, number: int, *how: Any) -> tuple[int, int]:
    """Return the buckets that have started before the first layer's gradient, and in all."""
    exchange, early = exchange_of(engine), []
    before = exchange.count

    def note(_: Any, inputs: Any, output: Tensor) -> None:
        if output.requires_grad:
            output.register_hook(lambda _: early.append(exchange.count))

    with engine.module.layers[0].register_forward_hook(note):
        engine.backward(engine(dist.get_rank(), number, *how))
    return early[-1] - before, exchange.count - before


def train(engine: Any, passes: int, *how: Any) -> list[tuple[int, int]]:
    counts = []
    for number in range(passes):
        counts.append(backward(engine, number, *how))
        engine.step()
    return counts


def exact_mean(engine: Any, loss: Callable[[Deep, int], Tensor]) -> Tensor:
    """Call it before the backward pass: ZeRO 3 gathers the weights here."""
    nn.utils.vector_to_parameters(weights(engine).float(), (model := Deep()).parameters())
    total = sum(loss(model, rank) for rank in range(4)) / 4
    found = torch.autograd.grad(total, list(model.parameters()), materialize_grads=True)
    return nn.utils.parameters_to_vector(found)


def assert_holds(engine: Any, exact: Tensor) -> Tensor:
    found = full_gradient(engine)
    assert (found - exact).norm() < 0.02 * exact.norm()
    assert_equal_on_all_ranks(found)
    return found


@contextmanager
def logged(text: str = "cannot hide") -> Iterator[list[str]]:
    """Collect the package's log lines with this text, which only rank 0 writes."""
    lines: list[str] = []
    (handler := logging.Handler()).emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("consensus_opt").addHandler(handler)
    yield lines
    logging.getLogger("consensus_opt").removeHandler(handler)
    lines[:] = [line for line in lines if text in line]


@CHECKS.add
@SMALL_BUCKETS
def quantized_overlaps_under_zero(folder: Path) -> None:
    """Only the last micro-batch sends, and one huge bucket gives the same bits without overlap."""
    other = {"overlap_comm": True, "contiguous_gradients": False}
    if "parameter_alignment" in DeepSpeedZeroConfig.model_fields:  # it pads inside the shard
        other["parameter_alignment"] = True
    cases = [(1, "bf16", {}), (2, "fp32", {"zero": other}), (2, "bf16", IN_FP32), (3, "fp16", {})]
    for stage, dtype, more in freeing(cases):
        with logged() as lines:
            engine = make(stage, dtype, gradient_accumulation_steps=2, **more)
            blocking = make(stage, dtype, 10**5, gradient_accumulation_steps=2, **more)
        *_, accumulated, (early, sent) = train(engine, 6)
        assert accumulated == (0, 0)
        assert early >= sent / 2 > 2
        assert train(blocking, 6)[-1] == (0, sent)
        assert torch.equal(weights(engine), weights(blocking))
        assert_identical(engine)
        assert len(lines) == (dist.get_rank() == 0)
        assert all('"reduce_bucket_size" is 100,000 for 1,760 parameters' in each for each in lines)


@CHECKS.add
@SMALL_BUCKETS
def quantized_shows_zero_the_mean(folder: Path) -> None:
    """The script reads the mean, and the step takes exactly what it then writes."""
    for stage in freeing([1, 2, 3]):
        engine = make(stage, consensus=EIGHT_BITS)
        for number in range(3):
            exact = exact_mean(engine, lambda model, rank, n=number: model(rank, n))
            start = weights(engine)
            engine(dist.get_rank(), number).backward()  # without the engine's backward()
            found = assert_holds(engine, exact)
            for p in engine.module.parameters():
                if stage == 3 and number:
                    utils.safe_set_local_grad(p, utils.safe_get_local_grad(p) / found.norm())
                else:
                    utils.safe_set_full_grad(p, utils.safe_get_full_grad(p) / found.norm())
            engine.step()
            assert torch.equal(weights(engine), start.add(found / found.norm(), alpha=-LR))
    engine = make(2, "bf16", consensus=EIGHT_BITS, gradient_allreduce_op="sum", **IN_FP32)
    if hasattr(engine.optimizer, "_build_compact_grad_partition_buffer"):  # or it drops a pass
        backward(engine, 0)
        once = torch.cat([utils.safe_get_full_grad(p).flatten() for p in engine.parameters()])
        backward(engine, 0)
        assert_holds(engine, 2 * once)


@CHECKS.add
@SMALL_BUCKETS
def quantized_resumes_after_overflows_under_zero(folder: Path) -> None:
    """One rank overflows in buckets that start early. After a load, the first step blocks."""
    fp16 = {"enabled": True, "initial_scale_power": 8, "hysteresis": 1}

    def steps(engine: Any, numbers: range) -> Tensor:
        for number in numbers:
            loss = engine(dist.get_rank(), number)
            engine.backward(loss * 1e9 if dist.get_rank() == 3 and number in (1, 4) else loss)
            engine.step()
            assert engine.optimizer.overflow == (number in (1, 4))
        return weights(engine)

    for stage in freeing([2, 3]):
        engine, resumed = make(stage, fp16=fp16), make(stage, fp16=fp16)
        steps(engine, range(3))
        engine.save_checkpoint(place := str(folder / f"overflows {stage}"))
        resumed.load_checkpoint(place)
        assert torch.equal(steps(resumed, range(3, 6)), steps(engine, range(3, 6)))
        assert resumed.optimizer.loss_scale == 64
        assert_identical(resumed)


@CHECKS.add
@SMALL_BUCKETS
def quantized_takes_uneven_nodes_under_zero(folder: Path) -> None:
    """Each node lacks the first gradient of another shard, so that the other one has to wait."""

    def used(rank: int) -> list[int]:
        return [i for i in LAYERS if i != (7, 15)[rank // 2]]

    for stage in freeing([1, 2]):
        train(engine := make(stage, consensus=EIGHT_BITS), 1)
        for number in (1, 2):
            exact = exact_mean(engine, lambda model, rank, n=number: model(rank, n, used(rank)))
            backward(engine, number, used(dist.get_rank()))
            assert_holds(engine, exact)
            engine.step()
    train(engine := make(3, "bf16", **IN_FP32), 1)
    engine.module.layers[15].requires_grad_(dist.get_rank() < 2)
    train(engine, 2)
    engine.module.requires_grad_()
    masters = map(utils.safe_get_full_fp32_param, engine.module.parameters())
    assert_equal_on_all_ranks(torch.cat([each.flatten() for each in masters]))


@CHECKS.add
@SMALL_BUCKETS
def quantized_keeps_the_habits_of_stage_1(folder: Path) -> None:
    """It has ``no_sync()``, and a node's ranks may compute their gradients in different orders."""

    def used(rank: int) -> Sequence[int]:
        return [*LAYERS[:4], *LAYERS[4:][:: -1 if rank % 2 else 1]]

    engine = make(1, consensus=EIGHT_BITS)
    for _ in range(2):
        exact = exact_mean(engine, lambda model, rank: model(rank, 0) + model(rank, 1, used(rank)))
        with engine.no_sync():
            assert backward(engine, 0) == (0, 0)
        early, _ = backward(engine, 1, used(dist.get_rank()))
        assert_holds(engine, exact)
        engine.step()
    assert early


@CHECKS.add
@SMALL_BUCKETS
def quantized_blocks_where_zero_cannot_overlap(folder: Path) -> None:
    """Reentrant checkpoints share a layer."""
    twice, engine = ([*LAYERS, 15], True), make(1, consensus=EIGHT_BITS)
    assert train(engine, 2, *twice)[-1][0] == 0
    exact = exact_mean(engine, lambda model, rank: model(rank, 2, twice[0]))
    backward(engine, 2, *twice)
    assert_holds(engine, exact)


def full_gradient(engine: Any) -> Tensor:
    return torch.cat([utils.safe_get_full_grad(p).flatten() for p in engine.module.parameters()])


def make_uneven(stage: int, dtype: str = "fp32", **more: Any) -> Any:
    """An unused parameter adds padding, and makes a shard begin inside layer 8's matrix."""
    model = Deep()
    model.layers[15].extra = nn.Parameter(torch.zeros(WIDTH + 1))
    zero = {"reduce_bucket_size": "auto", **more.pop("zero", {})}
    made = config(stage, dtype, EIGHT_BITS, zero=zero, **more)
    optimizer = torch.optim.SGD(model.parameters(), LR)
    return initialize(model=model, optimizer=optimizer, config=made)[0]


def assert_steps_with_mean(engine: Any, used: Sequence[Sequence[int]]) -> int:
    """Take a step in which each rank checkpoints its layers; return the early buckets."""
    numbers = range(engine.gradient_accumulation_steps())

    def loss(model: Deep, rank: int) -> Tensor:
        return torch.stack([model(rank, number, used[rank]) for number in numbers]).mean()

    exact = exact_mean(engine, loss) * engine.optimizer.loss_scale
    if not getattr(engine.optimizer, "gradient_average", True):
        exact *= 4
    for number in numbers:
        early, _ = backward(engine, number, used[dist.get_rank()], True)
        if number == numbers[-1]:
            assert_holds(engine, nn.functional.pad(exact, (0, WIDTH + 1)))
        engine.step()
    return early


@CHECKS.add
@SMALL_BUCKETS
def quantized_overlaps_a_shard_that_begins_inside_a_parameter(folder: Path) -> None:
    engine = make_uneven(2)
    assert bool(engine.optimizer.first_offset[0]) == bool(dist.get_rank() % 2)
    train(engine, 1)
    assert assert_steps_with_mean(engine, [LAYERS] * 4)


@CHECKS.add
@SMALL_BUCKETS
def quantized_takes_a_layer_that_repeats_in_a_later_step(folder: Path) -> None:
    """The earlier gradient is averaged, in flight, or at stage 1 still in ZeRO's buffer."""
    accumulates = {"gradient_accumulation_steps": 2}
    scattered = {"zero": {"contiguous_gradients": False}, "gradient_allreduce_op": "sum"}
    cases = [
        (1, range(4), {}),
        (1, [3], accumulates),
        (3, range(4), {}),  # stage 3 itself requires that all ranks run the same modules
        (3, range(4), accumulates),
    ]
    if not is_lowest_deepspeed():  # which does not reduce scattered gradients on a CPU
        cases.append((1, [0], scattered))
    # Without this buffer, stage 1 reduces only a temporary copy of its fp32 gradients.
    if hasattr(DeepSpeedZeroOptimizer, "_build_compact_grad_partition_buffer"):
        cases.append((1, [1, 2], {"dtype": "fp16", **IN_FP32}))
    for stage, ranks, more in freeing(cases):
        looped = [0, 15, 8, 4, 1, 2, 15, *LAYERS[3:]] + [15] * (stage == 1)
        used = [looped if rank in ranks else LAYERS for rank in range(4)]
        engine = make_uneven(stage, **more)
        assert_steps_with_mean(engine, [LAYERS] * 4)
        assert assert_steps_with_mean(engine, used)
        assert not assert_steps_with_mean(engine, used)
        assert_identical(engine)


def _set_full(engine: Any) -> None:
    """It also shrinks the gradients to far less than the residuals of the backward pass."""
    for parameter in list(engine.module.parameters())[:-1]:
        gradient = utils.safe_get_full_grad(parameter)
        utils.safe_set_full_grad(parameter, gradient * (1 + torch.randn_like(gradient)) / 100)


def _set_local(engine: Any) -> None:
    for parameter in engine.module.parameters():
        gradient = utils.safe_get_local_grad(parameter)
        utils.safe_set_local_grad(parameter, gradient + torch.randn_like(gradient))


def _add_in_place(engine: Any) -> None:
    for gradient in engine.optimizer.averaged_gradients[0]:
        gradient.add_(torch.randn_like(gradient))


def _negate_on_one_rank(engine: Any) -> None:
    if dist.get_rank() == 3:
        engine.optimizer.averaged_gradients[0][0].data.neg_()


def _masters(engine: Any) -> Tensor:
    return nn.utils.parameters_to_vector(map(utils.safe_get_full_fp32_param, engine.parameters()))


@CHECKS.add
@SMALL_BUCKETS
def quantized_gives_each_edited_value_one_owner(folder: Path) -> None:
    """Only the second step edits. Its update has what one worker or the other wrote, clipped."""
    cases = [
        (1, "bf16", _add_in_place, {}),
        (2, "fp32", _set_full, {}),
        (2, "bf16", _negate_on_one_rank, IN_FP32),
        (3, "bf16", _set_local, {}),
    ]
    for stage, dtype, edit, more in freeing(cases):
        engine = make_uneven(stage, dtype, gradient_clipping=1.0, **more)
        train(engine, 1)
        start = _masters(engine)
        backward(engine, 1)
        torch.manual_seed(dist.get_rank())
        edit(engine)
        own = full_gradient(engine)
        first, _, second, _ = written = [torch.empty_like(own) for _ in range(4)]
        dist.all_gather(written, own)
        with logged("exchanges them again") as lines:
            engine.step()
        assert len(lines) == (dist.get_rank() == 0)
        applied = (start - _masters(engine)) / LR * max(1.0, float(engine.get_global_grad_norm()))
        is_first = (applied - first).abs() < (applied - second).abs()
        assert (applied - first.where(is_first, second)).norm() < 0.02 * first.norm()
        assert 0.3 < is_first[first != second].float().mean() < 0.7

        early, _ = backward(engine, 2)
        sent = exchange_of(engine).count
        engine.step()
        assert early
        assert exchange_of(engine).count == sent
        assert_equal_on_all_ranks(_masters(engine))
