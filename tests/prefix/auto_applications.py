"""Applications as in ``applications.py``, for ``consensus-opt run --method 'auto(link=15)'``."""

import copy
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt.backends import memory
from tests.prefix.applications import FOLDER, ZERO, case, connect, weights

_CENTRES = 0.3 * torch.randn(10, 64, generator=torch.Generator().manual_seed(0))


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 10))


def batch(rank: int, step: int, classes_of: int | None = None) -> tuple[Tensor, Tensor]:
    """With ``classes_of``, 0 or 1, the samples come from one half of the classes."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    labels = torch.randint(10, (64,), generator=generator)
    if classes_of is not None:
        labels = labels % 5 + 5 * classes_of
    return _CENTRES[labels] + torch.randn(64, 64, generator=generator), labels


def loss_of(model: nn.Module, rank: int, step: int, classes_of: int | None = None) -> Tensor:
    inputs, labels = batch(rank, step, classes_of)
    return nn.functional.cross_entropy(model(inputs), labels)


def gathered(value: Any) -> list[Any]:
    dist.all_gather_object(rows := [None, None], value)
    return rows


def stepping(optimizer: Any) -> Callable[[Tensor], None]:
    def step(loss: Tensor) -> None:
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    return step


def fit(
    model: nn.Module,
    step: Callable[[Tensor], None],
    rank: int,
    steps: range,
    gather: Callable[[Any], list[Any]] = gathered,
) -> str:
    """Train on data that are sorted from step 30 on; return "=" for each step of equal workers.

    All ranks have to get the same results of evaluations, also right after a change.
    """
    marks = ""
    for number in steps:
        model.train()
        step(loss_of(model, rank, number, rank if number >= 30 else None))
        marks += "=" if len(set(map(tuple, gather(weights(model))))) == 1 else "x"
        if number % 5 == 4 or number >= 30:
            inputs = _CENTRES.repeat(10 if number >= 30 else 1, 1)
            model.eval()
            with torch.no_grad():
                assert len(set(gather(model(inputs).sum().item()))) == 1, number
    return marks


def _assert_phases(marks: str, identical_at_first: int) -> None:
    """The workers differ from that step on, until soon after their data have become sorted."""
    assert marks.startswith("=" * identical_at_first + "x" * 8), marks
    assert marks.endswith("=" * 4), marks


def _replay(model: nn.Module, optimizer: Any, loss: Tensor) -> None:
    """Take a step whose gradients come without any hook, as from a CUDA graph."""
    gradients = torch.autograd.grad(loss, list(model.parameters()))
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad.copy_(gradient)
    optimizer.step()


def _ddp_rank(rank: int) -> None:
    connect(rank)

    def start() -> tuple[nn.Module, Any]:
        ddp = nn.parallel.DistributedDataParallel(network())
        return ddp, torch.optim.AdamW(ddp.parameters())

    case("a whole job", rank)
    model, optimizer = start()
    marks = fit(model, stepping(optimizer), rank, range(20))
    if rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], FOLDER / "saved.pt")
    _assert_phases(marks + fit(model, stepping(optimizer), rank, range(20, 52)), 9)

    case("a resume", rank)
    model, optimizer = start()
    for each, state in zip((model, optimizer), torch.load(FOLDER / "saved.pt"), strict=True):
        each.load_state_dict(state)
    _assert_phases(fit(model, stepping(optimizer), rank, range(20, 52)), 1)

    case("LARC", rank)
    model, _ = start()
    larc = LARC(torch.optim.SGD(model.parameters(), 0.1))
    assert set(fit(model, stepping(larc), rank, range(14))) == {"="}

    case("a nameless trust ratio", rank)
    model, _ = start()
    scaled = Scaled(torch.optim.SGD(model.parameters(), 0.1, 0.9))
    assert set(fit(model, stepping(scaled), rank, range(14))) == {"="}

    case("SGD in a trainer", rank)
    model, _ = start()
    trainer = Holder(torch.optim.SGD(model.parameters(), 0.1, 0.9))
    assert fit(model, stepping(trainer), rank, range(14)).endswith("x")

    case("replays", rank)
    model, optimizer = start()
    fit(model, stepping(optimizer), rank, range(11))
    replay = partial(_replay, model.module, optimizer)
    assert fit(model.module, replay, rank, range(11, 55)).endswith("=" * 4)

    case("little memory", rank)
    model, optimizer = start()
    size = sum(each.nbytes for each in model.parameters())
    with mock.patch.object(memory, "free_bytes", return_value=1.5 * size):
        assert fit(model, stepping(optimizer), rank, range(15)).endswith("x")

    case("join", rank)
    model, optimizer = start()
    with model.join():
        for number in range(8 + 6 * rank):
            stepping(optimizer)(loss_of(model, rank, number))
    assert len(set(map(tuple, gathered(weights(model))))) == 1


class Holder:
    """Like a script's trainer, it is no ``Optimizer``, and calls the step of the one inside it."""

    def __init__(self, optimizer: Any) -> None:
        self.optim = optimizer
        self.zero_grad = optimizer.zero_grad

    def step(self) -> None:
        self.optim.step()


class LARC(Holder):
    """Its name tells what it is."""


class Scaled(Holder):
    """Only its updates tell that it is LARC."""

    def __init__(self, optimizer: Any, eta: float = 0.02) -> None:
        super().__init__(optimizer)
        self.eta = eta

    def step(self) -> None:
        for each in self.optim.param_groups[0]["params"]:
            each.grad *= self.eta * each.detach().norm() / each.grad.norm()
        self.optim.step()


def ddp() -> None:
    torch.multiprocessing.start_processes(_ddp_rank, nprocs=2, start_method="fork")


def horovod() -> None:
    import horovod.torch as hvd

    hvd.init()
    rank = hvd.rank()

    def start() -> tuple[nn.Module, Any]:
        model = network()
        model[0].bias.data += rank  # the broadcast has to send this tensor, and no other
        hvd.broadcast_parameters(model.state_dict(), 0)
        inner = torch.optim.AdamW(model.parameters())
        return model, hvd.DistributedOptimizer(inner, model.named_parameters())

    case("a whole job", rank)
    model, optimizer = start()
    marks = fit(model, stepping(optimizer), rank, range(20), hvd.allgather_object)
    if rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], FOLDER / "saved.pt")
    marks += fit(model, stepping(optimizer), rank, range(20, 52), hvd.allgather_object)
    _assert_phases(marks, 9)

    case("a resume", rank)
    model, optimizer = start()
    if rank == 0:
        for each, state in zip((model, optimizer), torch.load(FOLDER / "saved.pt"), strict=True):
            each.load_state_dict(state)
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    _assert_phases(fit(model, stepping(optimizer), rank, range(20, 52), hvd.allgather_object), 0)

    case("join", rank)
    model, optimizer = start()
    for epoch in range(3):  # a rank lacks data when the first and the second decision are due
        for number in range(6 + 8 * rank):
            classes_of = rank if epoch == 2 or (epoch == 1 and number > 3) else None
            stepping(optimizer)(loss_of(model, rank, 20 * epoch + number, classes_of))
        hvd.join()


def deepspeed() -> None:
    import deepspeed

    def start(stage: int, **block: Any) -> tuple[Any, Callable[[Tensor], None]]:
        model = network()
        config = ZERO | {"zero_optimization": {"stage": stage}} | block
        inner = torch.optim.AdamW(model.parameters())
        engine, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)

        def step(loss: Tensor) -> None:
            engine.backward(loss)
            engine.step()

        return engine, step

    deepspeed.init_distributed("gloo")
    rank = dist.get_rank()
    case("a whole job", rank)
    engine, step = start(2)
    marks = fit(engine, step, rank, range(20))
    engine.save_checkpoint(FOLDER)
    saved = copy.deepcopy(engine.module.state_dict())
    _assert_phases(marks + fit(engine, step, rank, range(20, 52)), 9)

    case("a resume", rank)
    engine, step = start(2)
    engine.load_checkpoint(FOLDER)
    torch.testing.assert_close(engine.module.state_dict(), saved, rtol=0, atol=0)
    for number in range(20, 52):
        step(loss_of(engine, rank, number, rank if number >= 30 else None))
    assert len(set(map(tuple, gathered(weights(engine))))) == 1

    case("Accelerate's block", rank)
    _with_accelerate(rank)


def _with_accelerate(rank: int) -> None:
    from accelerate import Accelerator, DeepSpeedPlugin, PartialState

    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    config = ZERO | {"consensus": {"method": "auto()", "link": 15}}
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config))
    model = network()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    for number in range(12):
        accelerator.backward(loss_of(model, rank, number))
        optimizer.step()


def frameworks() -> None:
    """Trainer and Lightning know their last step, which averages the workers."""
    import lightning
    from transformers import Trainer, TrainingArguments

    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            return {"loss": nn.functional.cross_entropy(self.network(inputs), labels)}

        def training_step(self, step: Tensor) -> Tensor:
            return loss_of(self.network, self.global_rank, int(step))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    def forked_rank(rank: int) -> None:
        os.environ["MASTER_PORT"] = "1"  # Accelerate and Lightning find the group, and use no port
        connect(rank)
        logging.getLogger("consensus_opt").setLevel("DEBUG")  # it names the last step
        pairs = (pair for step in range(8) for pair in zip(*batch(0, step), strict=True))
        samples = [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]
        for name, resume in ("Trainer", None), ("Trainer resumes", str(FOLDER / "checkpoint-14")):
            case(name, rank)
            settings = {"max_steps": 24, "save_steps": 14, "report_to": [], "disable_tqdm": True}
            arguments = TrainingArguments(str(FOLDER), use_cpu=True, **settings)
            Trainer(model := Classifier(), arguments, train_dataset=samples).train(resume)
            assert len(set(map(tuple, gathered(weights(model))))) == 1
        case("Lightning", rank)
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(devices=2, strategy="ddp", max_epochs=1, **quiet)
        trainer.fit(model := Classifier(), torch.utils.data.DataLoader(range(32)))
        assert len(set(map(tuple, gathered(weights(model))))) == 1

        # These two have a method of their own, to which the prefix yields.
        from consensus_opt.integrations.huggingface import ConsensusTrainer
        from consensus_opt.integrations.lightning import ConsensusStrategy

        for name, resume in ("our Trainer", None), ("ours resumes", str(FOLDER / "checkpoint-14")):
            case(name, rank)
            model = Classifier()
            ours = ConsensusTrainer(model, arguments, train_dataset=samples, method="auto(link=15)")
            ours.train(resume)
            assert len(set(map(tuple, gathered(weights(model))))) == 1
        case("our strategy", rank)
        strategy = ConsensusStrategy("auto(link=15)")
        trainer = lightning.Trainer(devices=2, strategy=strategy, max_epochs=1, **quiet)
        trainer.fit(model := Classifier(), torch.utils.data.DataLoader(range(32)))
        assert len(set(map(tuple, gathered(weights(model))))) == 1

    torch.multiprocessing.start_processes(forked_rank, nprocs=2, start_method="fork")


if __name__ == "__main__":
    globals()[sys.argv[-2]]()
