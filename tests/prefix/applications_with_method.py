"""Applications as in ``applications.py``, for ``consensus-opt run --method``."""

import os
import sys
from typing import Any

import pytest
import torch
from torch import nn

from tests.prefix.applications import (
    FOLDER,
    are_identical,
    are_workers_identical,
    case,
    connect,
    loss_of,
    network,
    own_weights,
    train,
    weights,
    with_trainer,
)


def frameworks() -> None:
    """Trainer and Lightning know their number of steps."""
    import lightning
    from transformers import Trainer  # noqa: F401

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()
            self.were_identical: list[bool] = []

        def training_step(self, step: torch.Tensor) -> Any:
            return loss_of(self.network, self.global_rank, int(step))

        def on_train_epoch_end(self) -> None:
            assert are_identical(self)
            self.were_identical.append(are_workers_identical(self))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    class Manual(Module):
        automatic_optimization = False

        def training_step(self, step: torch.Tensor) -> None:
            self.zero_grad()
            self.manual_backward(super().training_step(step))
            for optimizer in self.optimizers():
                optimizer.step()

        def configure_optimizers(self) -> Any:
            return [torch.optim.AdamW(layer.parameters()) for layer in self.network[::2]]

    def fit(module: Module, checkpoint: Any = None, **options: Any) -> None:
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(devices=2, strategy="ddp", **quiet, **options)
        trainer.fit(module, torch.utils.data.DataLoader(range(10)), ckpt_path=checkpoint)
        trainer.save_checkpoint(FOLDER / "last.ckpt")
        assert module.were_identical == [False, True]

    def forked_rank(rank: int) -> None:
        os.environ["MASTER_PORT"] = "1"  # Accelerate and Lightning find the group, and use no port
        connect(rank)
        case("Trainer", rank)
        with_trainer(FOLDER, gradient_accumulation_steps=2)
        case("Trainer resumes", rank)
        with_trainer(FOLDER, "checkpoint-2")
        case("Lightning", rank)
        fit(Module(), max_epochs=2, accumulate_grad_batches=2)
        case("Lightning resumes", rank)
        fit(Module(), FOLDER / "last.ckpt", max_epochs=4, accumulate_grad_batches=2)
        case("two optimizers", rank)
        fit(Manual(), max_steps=14)

    torch.multiprocessing.start_processes(forked_rank, nprocs=2, start_method="fork")


def accelerate() -> None:
    """It takes 7 steps. Rank 1 overflows in the second, and skips it alone."""
    from accelerate import Accelerator

    def forked_rank(rank: int) -> None:
        os.environ["MASTER_PORT"] = "1"
        connect(rank)
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        accelerator.scaler = torch.amp.GradScaler("cpu")  # Accelerate makes one only for a GPU
        model = network()
        model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
        skipped = []
        for batch in range(14):
            assert are_identical(model)
            assert are_workers_identical(model) == (batch < 4)
            overflows = (rank, batch) == (1, 3)
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, rank, batch) * (torch.inf if overflows else 1))
                optimizer.step()
                optimizer.zero_grad()
            if batch % 2 and optimizer.step_was_skipped:
                skipped.append(batch)
            if batch == 5 and rank == 0:
                accelerator.save_state(FOLDER / "state")
        assert are_workers_identical(model)
        assert skipped == [3] * rank
        assert accelerator.scaler.get_scale() == 2 ** (16 - rank)

    torch.multiprocessing.start_processes(forked_rank, nprocs=2, start_method="fork")


def horovod() -> None:
    """It takes 7 steps, and resumes after 4 as Horovod's examples do: only rank 0 loads."""
    import horovod.torch as hvd

    def start(checkpoint: Any = None) -> tuple[nn.Module, Any]:
        model = nn.Sequential(network(), nn.BatchNorm1d(64, affine=False))
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        hvd.broadcast_optimizer_state(inner, 0)  # it takes a step, before the optimizer is wrapped
        _wrapper = nn.Sequential(model) if hvd.rank() == 0 else None  # as for an export
        options = {"compression": hvd.Compression.fp16, "gradient_predivide_factor": 2}
        optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), **options)
        if checkpoint and hvd.rank() == 0:
            for each, state in zip((model, optimizer), torch.load(checkpoint), strict=True):
                each.load_state_dict(state)
        hvd.broadcast_parameters(model.state_dict(), 0)
        hvd.broadcast_optimizer_state(optimizer, 0)
        return model, optimizer

    def equal_tensors(model: nn.Module) -> set[bool]:
        own = torch.tensor(own_weights(model)), model[1].running_mean
        first, second = hvd.allgather_object(own)
        return set(map(torch.equal, first, second, strict=True))

    hvd.init()
    model, optimizer = start()
    train(model, optimizer, hvd.rank(), steps=4)
    assert equal_tensors(model) == {False}
    if hvd.rank() == 0:
        assert [*optimizer.state_dict()] == ["state", "param_groups"]
        torch.save([model.state_dict(), optimizer.state_dict()], FOLDER / "checkpoint.pt")
    for each in (model, optimizer), start(FOLDER / "checkpoint.pt"):
        for _ in range(3):
            train(*each, hvd.rank(), steps=1)
            assert hvd.allreduce(torch.tensor(float(hvd.rank()))) == 0.5
        assert equal_tensors(each[0]) == {True}


def uneven_horovod() -> None:
    """The ranks take turns in running out of data, and one has none at first."""
    import horovod.torch as hvd

    from consensus_opt import controlled_streaming
    from consensus_opt.integrations.horovod import DistributedOptimizer

    hvd.init()
    rank = hvd.rank()
    model = network()
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()))
    for steps in (0, 5), (23, 6), (6, 11):
        train(model, optimizer, rank, steps=steps[rank])
        assert hvd.join() == steps.index(max(steps))
        mean = torch.tensor(hvd.allgather_object(own_weights(model))).mean(0)
        assert hvd.allgather_object(weights(model)) == [weights(model)] * 2
        torch.testing.assert_close(torch.tensor(weights(model)), mean)

    shard = nn.Parameter(torch.full((4,), float(rank)))
    shard.tensor_model_parallel = True
    with pytest.raises(ValueError, match=r"marked tensor_model_parallel.*HorovodTransport"):
        DistributedOptimizer(torch.optim.AdamW([shard]), method=controlled_streaming())
    assert (shard == rank).all()


def elastic_horovod() -> None:
    """It takes 15 steps. All ranks fail once, and Horovod restores their last commit."""
    import horovod.torch as hvd
    from horovod.common.exceptions import HorovodInternalError

    hvd.init()
    model = network()
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()))
    hooked_steps = []
    optimizer.register_step_post_hook(lambda *_: hooked_steps.append(state.step))
    state = hvd.elastic.TorchState(model, optimizer, step=0)
    failures = [7]

    @hvd.elastic.run
    def run(state: Any) -> None:
        while state.step < 15:
            if state.step in failures:
                raise HorovodInternalError(failures.pop())
            assert hvd.allgather_object(weights(model)) == [weights(model)] * 2
            train(model, optimizer, hvd.rank(), steps=1)
            state.step += 1
            state.commit()
            first, second = hvd.allgather_object(own_weights(model))
            assert (first == second) == (state.step == 15)

    run(state)
    assert hooked_steps == list(range(15))


def behind_firewall() -> None:
    """Horovod connects the nodes, and our gloo groups connect only inside one."""
    import horovod.torch as hvd

    from consensus_opt.backends import process_groups
    from consensus_opt.patching import wrap

    def inside_node(original: Any, place: Any, timeout: float, host: str | None) -> Any:
        if host is not None:
            raise RuntimeError("connection refused")
        return original(place, timeout, host)

    wrap(process_groups, "gloo", inside_node)
    hvd.init()
    model = network()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    train(model, hvd.DistributedOptimizer(inner, model.named_parameters()), hvd.rank())
    assert len(set(map(tuple, hvd.allgather_object(weights(model))))) == 1


if __name__ == "__main__":
    globals()[sys.argv[-2]]()
