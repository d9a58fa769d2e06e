"""``"method": "quantized_gradients"`` on four ranks; each check asserts on the ranks."""

import warnings
from copy import deepcopy
from itertools import accumulate, pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from deepspeed.moe.layer import MoE
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from consensus_opt.engines.deepspeed import gradients as _gradients
from consensus_opt.engines.deepspeed.slices import find_slices
from consensus_opt.gradient_sync import buckets as gradient_buckets
from consensus_opt.gradient_sync.reference import Reference
from consensus_opt.integrations.deepspeed import consensus_of, initialize
from tests.engines.deepspeed.jobs import OFFLOAD
from tests.engines.deepspeed.rank import config, loss_of, overflow, sgd, train, weights
from tests.support.engines import freeing, is_lowest_deepspeed
from tests.support.launchers import Checks
from tests.support.problems import embedding, flat, gradient, mlp
from tests.support.quantized import flip_a_bit, warning_of

CHECKS = Checks()
PAIRS = {"method": "quantized_gradients", "replica_size": 2}
STEPS, PARTS, CLIP = 3, 2, 0.3


def make(stage: int, dtype: str = "fp32", model: Any = None, **more: Any) -> Any:
    model, made = model or mlp(), config(stage, dtype, **{"consensus": PAIRS} | more)
    return initialize(model=model, optimizer=sgd(model.parameters()), config=made)[0]


def exchange_of(engine: Any) -> Any:
    return consensus_of(engine)._worker.exchange


def assert_identical(engine: Any) -> None:
    assert_equal_on_all_ranks(weights(engine).float())


def assert_equal_on_all_ranks(values: Tensor) -> None:
    dist.all_gather(rows := [torch.empty_like(values) for _ in range(4)], values)
    assert all(torch.equal(row, values) for row in rows)


def pieces(stage: int, size: int) -> list[slice]:
    """Return what is quantized by itself: each parameter, or each rank's part of it."""
    cuts = [0, *accumulate(p.numel() for p in mlp().parameters())]
    if size == 2 and stage == 3:
        cuts += [(start + stop + 1) // 2 for start, stop in pairwise(cuts)]
    elif size == 2 and stage:
        cuts += [(cuts[-1] + 1) // 2]
    return [slice(*each) for each in pairwise(sorted(cuts))]


def expected(stage: int, size: int) -> Tensor:
    model = mlp()
    optimizer = sgd([master := nn.Parameter(flat(model))])
    references = [(at, Reference.of(master[at], 4 // size)) for at in pieces(stage, size)]
    for step in range(STEPS):
        batches = [(rank, PARTS * step + part) for rank in range(4) for part in range(PARTS)]
        own = torch.stack([gradient(model, master.detach(), *each, "fp32") for each in batches])
        own = own.unflatten(0, (4 // size, -1)).mean(1)
        master.grad = torch.cat([each.mean(own[:, at].unbind()) for at, each in references])
        assert nn.utils.clip_grad_norm_([master], CLIP) > CLIP or step
        optimizer.step()
    return master.detach()


@CHECKS.add
@mock.patch.object(gradient_buckets, "BUCKET_VALUES", 1)
@mock.patch.object(_gradients, "BUCKET_VALUES", 1)
def quantized_follows_the_reference(folder: Path) -> None:
    """The gradients are accumulated, sent once, and then clipped."""
    for stage, size in freeing([(0, 2), (1, 2), (2, 2), (3, 2), (0, 1), (2, 1)]):
        is_managed = size == 2 or is_lowest_deepspeed()
        engine = make(
            stage,
            consensus=PAIRS | {"replica_size": size},
            gradient_clipping=CLIP,
            gradient_accumulation_steps=PARTS,
            managed_gradient_accumulation=is_managed,
        )
        for number in range(STEPS * PARTS):
            engine.backward(loss_of(engine, number))
            if is_managed or (number + 1) % PARTS == 0:
                engine.step()
        torch.testing.assert_close(weights(engine), expected(stage, size))
        assert_identical(engine)
        assert consensus_of(engine).clock == STEPS


@CHECKS.add
@mock.patch.object(gradient_buckets, "BUCKET_VALUES", 1)
def quantized_overlaps_without_zero(folder: Path) -> None:
    """The last pass of a step starts buckets before its end, and returns with the mean."""
    engine = make(0, gradient_accumulation_steps=PARTS)
    exchange, started = exchange_of(engine), []
    first, *_, last = engine.module.parameters()
    first.register_hook(lambda _: started.append(exchange.count))
    last.register_post_accumulate_grad_hook(_mask)
    for number in range(PARTS):
        engine.backward(loss_of(engine, number))
        gradients, sent = torch.cat([p.grad.flatten() for p in engine.parameters()]), exchange.count
        assert not last.grad.any()
        engine.step()
    assert started[0] == 0 < started[1] < sent == exchange.count
    assert_equal_on_all_ranks(gradients)


@CHECKS.add
def quantized_finds_one_bit_of_a_master_weight(folder: Path) -> None:
    """Half precision hides the bit, and under ZeRO it lies in a shard that rank 0 does not hold."""
    rank = dist.get_rank()
    for stage in freeing(range(4)):
        engine = make(stage, "bf16" if stage else "fp16")
        name, last = list(engine.module.named_parameters())[-1]
        if rank == 3 and stage == 3:
            flip_a_bit(engine.optimizer.get_local_fp32_param(last))
        elif rank == 3 and stage:
            flip_a_bit(last._hp_mapping.get_hp_fragment())
        elif rank >= 2 and not stage:
            flip_a_bit(engine.optimizer.param_groups[-1]["params"][-1])
        with warning_of(rank, "step 2 found that worker 1 differs", "concerns 1 of", repr(name)):
            train(engine, range(2))


@CHECKS.add
def quantized_finds_a_load_on_one_worker(folder: Path) -> None:
    rank = dist.get_rank()
    engine = train(make(2), range(6))
    if rank >= 2:
        engine.module.load_state_dict(mlp().state_dict())
    with warning_of(rank, "step 8 found that worker 1 differs"):
        train(engine, range(6, 8))


def _mask(parameter: Tensor) -> None:
    parameter.grad.zero_()


@CHECKS.add
@mock.patch.object(gradient_buckets, "BUCKET_VALUES", 1)
def quantized_takes_uneven_passes(folder: Path) -> None:
    """Rank 1 uses a layer in two checkpoints, rank 2 uses none, and only rank 3 uses both."""
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(6, 6) for _ in range(2))
    plain, x = deepcopy(model), torch.randn(4, 3, 6, requires_grad=True)

    def loss(layers: nn.ModuleList, rank: int) -> Tensor:
        y = x[rank]
        for layer in [[0], [0, 0], [], [1, 0]][rank]:
            y = checkpoint(layers[layer], y, use_reentrant=True)
        return y.square().mean()

    engine = make(0, model=model, consensus=PAIRS | {"bits": 8})
    engine.backward(loss(model, dist.get_rank()))
    (sum(loss(plain, rank) for rank in range(4)) / 4).backward()
    for found, exact in zip(model.parameters(), plain.parameters(), strict=True):
        assert (found.grad - exact.grad).norm() < 0.02 * exact.grad.norm()
        assert_equal_on_all_ranks(found.grad)


@CHECKS.add
def quantized_sums_where_deepspeed_would(folder: Path) -> None:
    """Options that only change how the mean is formed leave it a mean."""
    start = flat(model := mlp())
    total = sum(gradient(model, start, rank, 0, "fp32") for rank in range(4))
    sums, mean = {"gradient_allreduce_op": "sum"}, {"gradient_predivide_factor": 2.0}
    for stage, more in freeing([(0, sums), (1, sums), (2, sums), (0, mean)]):
        engine = make(stage, consensus=PAIRS | {"bits": 8}, gradient_clipping=0, **more)
        optimizer = sgd([exact := nn.Parameter(start.clone())])
        exact.grad = total if more is sums and not is_lowest_deepspeed() else total / 4
        optimizer.step()
        assert (weights(train(engine, [0])) - exact).norm() < 0.02 * (start - exact).norm()


@CHECKS.add
def quantized_scales_the_columns_of_flat_shards(folder: Path) -> None:
    """A shard of ZeRO is flat, and ends in the middle of a row."""
    units = torch.ones(200).index_fill(0, torch.arange(0, 200, 8), 1000)
    x = torch.randn(4, 16, 200, generator=torch.Generator().manual_seed(0)) * units
    for stage in freeing([2, 3]):
        torch.manual_seed(0)
        plain = deepcopy(model := nn.Linear(200, 101, bias=False))
        engine = make(stage, model=model, gradient_clipping=0)
        start = flat(plain)
        engine.backward(engine(x[dist.get_rank()]).square().mean() / 1e4)
        engine.step()
        (plain(x).square().mean() / 1e4).backward()
        sgd(plain.parameters()).step()
        error, update = ((each - flat(plain)).view(-1, 200) for each in (weights(engine), start))
        assert error[:, units == 1].norm() < 0.2 * update[:, units == 1].norm()


@CHECKS.add
def quantized_overflow_reaches_all(folder: Path) -> None:
    for stage in freeing(range(4)):
        engine, found = overflow(stage, PAIRS, 4)
        assert found["applied"] == [True, True, False, True]
        assert engine.optimizer.loss_scale == 128
        assert_identical(engine)
    apart = overflow(3, PAIRS | {"method": "local_sgd", "period": 9}, 3)[0]
    apart.save_checkpoint(place := str(folder / "two loss scales"))
    with pytest.warns(UserWarning, match="all start from worker 0"):
        engine.load_checkpoint(place)
    assert engine.optimizer.loss_scale == 128
    assert_identical(train(engine, [3]))


@CHECKS.add
def quantized_resumes(folder: Path) -> None:
    """Bitwise, and from workers that another method has left apart."""
    for stage, dtype in freeing([(0, "bf16"), (2, "fp32"), (3, "bf16")]):
        place = str(folder / f"quantized {stage}")
        with warnings.catch_warnings():
            warnings.filterwarnings("error", module="consensus_opt")
            engine, resumed = train(make(stage, dtype), range(2)), make(stage, dtype)
            engine.save_checkpoint(place)
            resumed.load_checkpoint(place)
            assert torch.equal(*(weights(train(each, range(2, 5))) for each in (engine, resumed)))
        apart = make(stage, dtype, consensus=PAIRS | {"method": "local_sgd", "period": 9})
        train(apart, range(3)).save_checkpoint(place)
        resumed.load_checkpoint(place)
        assert_identical(train(resumed, range(3, 5)))


@CHECKS.add
def quantized_refuses(folder: Path) -> None:
    experts = nn.Sequential(MoE(6, nn.Linear(6, 6), num_experts=2))
    muon = mlp()
    muon[0].weight.use_muon = True
    for stage, more, text in freeing(
        [
            (2, OFFLOAD, "'offload_optimizer'.*; leave out all offloading"),
            (0, {"model": experts}, "MoE layers"),
            (0, {"model": embedding()}, "sparse=False"),
            (1, {"model": muon}, 'Muon under ZeRO.*"stage": 0'),
            (1, {"dtype": "bf16", "data_types": {"grad_accum_dtype": "fp32"}}, '"stage": 2'),
        ]
    ):
        with pytest.raises(ValueError, match=f'{text}.*"method": "controlled_streaming"'):
            make(stage, **more)


@CHECKS.add
def quantized_takes_the_older_forms_of_zero(folder: Path) -> None:
    """Stage 1 was once written as true, and older releases keep a shard's offset as a float."""
    model = mlp()
    made = config(1, "fp32", PAIRS) | {"zero_optimization": True}
    engine = initialize(model=model, optimizer=sgd(model.parameters()), config=made)[0]
    usual = make(1, zero={"reduce_bucket_size": "auto"})
    assert engine.zero_reduce_bucket_size() == usual.zero_reduce_bucket_size()
    train(engine, range(STEPS))
    assert torch.equal(weights(engine), weights(train(make(1), range(STEPS))))

    zero = engine.optimizer
    engine.backward(loss_of(engine, STEPS))
    zero.first_offset = [float(offset) for offset in zero.first_offset]
    assert {type(each.start) for _, each in find_slices(zero, stage=1)} == {int}


@CHECKS.add
def quantized_records_the_stream_that_reduces_a_large_gradient(folder: Path) -> None:
    """A CPU has no streams, so this one only stands for ZeRO's reduction stream on a GPU."""
    engine = make(2, zero={"overlap_comm": True, "reduce_bucket_size": 8})
    stream = SimpleNamespace(device=torch.device("cpu"), wait_stream=lambda other: None)
    engine.optimizer.reduction_stream = stream
    recorded = []

    def record_stream(tensor: Tensor, on: Any) -> None:
        assert on is stream
        recorded.append(tensor.numel())

    with mock.patch.object(Tensor, "record_stream", record_stream):
        train(engine, [0])
    large = {p.numel() for p in engine.module.parameters() if p.numel() > 8}
    assert large
    assert large <= set(recorded)
