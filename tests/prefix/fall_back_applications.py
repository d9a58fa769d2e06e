"""Applications as in ``applications.py``, for the prefix with ``controlled_streaming``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import controlled_streaming
from consensus_opt._prefix import notices
from consensus_opt._prefix.job import PrefixedJob
from consensus_opt.patching import instances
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


def _ddp_rank(rank: int) -> None:
    connect(rank)
    (job,) = instances(PrefixedJob)
    options = job.options

    def start(name: str) -> nn.Module:
        """Begin another job in this process, which has not fallen back."""
        case(name, rank)
        job.configure(options)
        notices.say.cache_clear()
        return nn.parallel.DistributedDataParallel(network())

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
        model = network()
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
