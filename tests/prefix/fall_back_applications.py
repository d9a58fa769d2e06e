"""Applications as in ``applications.py``, for the prefix with ``controlled_streaming``."""

import math
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import controlled_streaming
from consensus_opt.patching import instances, patched
from consensus_opt.prefix import notices
from consensus_opt.prefix.deepspeed import norm as deepspeed_norm
from consensus_opt.prefix.job import PrefixedJob
from tests.prefix.applications import FOLDER, ZERO, case, connect, weights
from tests.prefix.auto_applications import Scaled, gathered, loss_of, network, stepping

STEPS = 14


def fit(
    model: nn.Module,
    step: Callable[[Tensor], None],
    rank: int,
    gather: Callable[[Any], list[Any]] = gathered,
    is_sorted: bool = True,
) -> str:
    """Return "=" for each step after which the workers are equal, and "x" for the others."""
    marks = ""
    for number in range(STEPS):
        step(loss_of(model, rank, number, rank if is_sorted else None))
        marks += "=" if len(set(map(tuple, gather(weights(model))))) == 1 else "x"
    return marks


def assert_changes(marks: str) -> None:
    assert "xxxx" in marks, marks
    assert marks.endswith("=="), marks


def with_frozen_layer() -> nn.Sequential:
    model = network()
    model[0].requires_grad_(False)
    return model


def assert_repairs(
    model: nn.Module, step: Callable[[Tensor], None], rank: int, gather: Any = gathered
) -> None:
    """Each rank changes the frozen layer in its own way, as a merge of its adapter does."""
    frozen = next(model.parameters())
    mean = frozen + 0.15
    assert fit(model, step, rank, gather, is_sorted=False).endswith("xxxx")
    frozen.data += 0.1 * (1 + rank)
    assert fit(model, step, rank, gather, is_sorted=False).endswith("=" * 8)
    torch.testing.assert_close(frozen.data, mean)


def assert_one_spike(norms: list[float], gather: Any = gathered, is_late: bool = True) -> None:
    """Rank 1 has had it in step 5."""
    assert gather(norms) == [norms, norms]
    (step,) = (number for number, norm in enumerate(norms) if norm > 100)
    assert 5 < step <= 9 if is_late else step == 5


def spiking_loss(model: nn.Module, rank: int, number: int) -> Tensor:
    return loss_of(model, rank, number) * (1e4 if (rank, number) == (1, 5) else 1)


def _ddp_rank(rank: int) -> None:
    connect(rank)
    (job,) = instances(PrefixedJob)
    options = job.options

    def start(name: str, make: Callable[[], nn.Module] = network) -> nn.Module:
        """Begin another job in this process, which has not fallen back."""
        case(name, rank)
        job.configure(options)
        notices.say.cache_clear()
        return nn.parallel.DistributedDataParallel(make())

    model = start("shuffled")
    marks = fit(model, stepping(torch.optim.AdamW(model.parameters())), rank, is_sorted=False)
    assert marks.endswith("xxxx"), marks

    model = start("sorted")
    optimizer = torch.optim.AdamW(model.parameters())
    assert_changes(fit(model, stepping(optimizer), rank))
    torch.save([model.state_dict(), optimizer.state_dict()], FOLDER / f"{rank}.pt")

    model = start("a resume")
    optimizer = torch.optim.AdamW(model.parameters())
    for each, state in zip((model, optimizer), torch.load(FOLDER / f"{rank}.pt"), strict=True):
        each.load_state_dict(state)
    assert set(fit(model, stepping(optimizer), rank, is_sorted=False)) == {"="}

    model = start("frozen", with_frozen_layer)
    assert_repairs(model, stepping(torch.optim.AdamW(model.parameters())), rank)

    model = start("two optimizers")
    adam = torch.optim.AdamW(model.module[0].parameters())
    larc = Scaled(torch.optim.SGD(model.module[2].parameters(), 0.1, 0.9))

    def step_both(loss: Tensor) -> None:
        model.zero_grad()
        loss.backward()
        adam.step()
        larc.step()

    assert fit(model, step_both, rank, is_sorted=False).endswith("=" * 8)


def ddp() -> None:
    torch.multiprocessing.start_processes(_ddp_rank, nprocs=2, start_method="fork")


def horovod() -> None:
    import horovod.torch as hvd

    hvd.init()
    rank = hvd.rank()
    case("norms", rank)
    model = network()
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()))
    norms = []
    for number in range(STEPS):
        optimizer.zero_grad()
        spiking_loss(model, rank, number).backward()
        optimizer.synchronize()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 1.0).item())
        with optimizer.skip_synchronize():
            if norms[-1] < 100:
                optimizer.step()
    assert_one_spike(norms, hvd.allgather_object)

    case("sorted", rank)
    model = network()
    inner = torch.optim.AdamW(model.parameters())
    step = stepping(hvd.DistributedOptimizer(inner, model.named_parameters()))
    for number in range(4 + 10 * rank):  # a rank lacks data when the other would find out
        step(loss_of(model, rank, number, rank))
    hvd.join()
    assert_changes(fit(model, step, rank, hvd.allgather_object))

    case("shards", rank)
    from consensus_opt.integrations.horovod import DistributedOptimizer

    shard = nn.Parameter(torch.full((4,), float(rank)))
    shard.tensor_model_parallel = True
    with pytest.raises(ValueError, match=r"marked tensor_model_parallel.*HorovodTransport"):
        DistributedOptimizer(torch.optim.AdamW([shard]), method=controlled_streaming())
    assert (shard == rank).all()


def deepspeed() -> None:
    import deepspeed

    def start(name: str, **zero: Any) -> tuple[Any, Callable[[Tensor], None]]:
        case(name, rank)
        model = with_frozen_layer() if name == "frozen" else network()
        config = ZERO | {"zero_optimization": {"stage": 2, **zero}}
        config["zero_force_ds_cpu_optimizer"] = False
        inner = torch.optim.AdamW(model.parameters())
        engine, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)

        def step(loss: Tensor) -> None:
            engine.backward(loss)
            engine.step()

        return engine, step

    deepspeed.init_distributed("gloo")
    rank = dist.get_rank()
    for stage, is_far in (1, False), (3, True):
        engine, step = start("a rollback", stage=stage)
        norms = []
        for number in range(STEPS):
            with patched(deepspeed_norm, _NEAR_SECONDS=0.0 if is_far else math.inf):
                step(spiking_loss(engine, rank, number))
            norms.append(float(engine.get_global_grad_norm()))
            if number == 2:
                engine.save_checkpoint(FOLDER / f"stage {stage}")
            if norms[-1] > 100:
                engine.load_checkpoint(FOLDER / f"stage {stage}")
        assert_one_spike(norms, is_late=is_far)

    (job,) = instances(PrefixedJob)
    options = job.options
    assert_repairs(*start("frozen"), rank)
    job.configure(options)
    notices.say.cache_clear()

    engine, step = start("offload", offload_optimizer={"device": "cpu"})
    with pytest.raises(ValueError, match=r"data differ.*cannot change.*offload_optimizer"):
        fit(engine, step, rank)

    engine, step = start("sorted")
    assert_changes(fit(engine, step, rank))
    engine.save_checkpoint(FOLDER)

    engine, step = start("a resume")
    engine.load_checkpoint(FOLDER)
    assert set(fit(engine, step, rank, is_sorted=False)) == {"="}


if __name__ == "__main__":
    globals()[sys.argv[-2]]()
