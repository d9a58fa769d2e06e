"""Applications as in ``applications.py``, for ``consensus-opt run --method 'auto(link=15)'``."""

import copy
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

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
) -> None:
    """Train on data that are sorted from step 12 on; the workers have to stay identical."""
    for number in steps:
        step(loss_of(model, rank, number, rank if number >= 12 else None))
        first, second = gather(weights(model))
        assert first == second, number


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
    fit(model, stepping(optimizer), rank, range(16), hvd.allgather_object)
    if rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], FOLDER / "saved.pt")

    case("a resume", rank)
    model, optimizer = start()
    if rank == 0:
        for each, state in zip((model, optimizer), torch.load(FOLDER / "saved.pt"), strict=True):
            each.load_state_dict(state)
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    fit(model, stepping(optimizer), rank, range(16, 24), hvd.allgather_object)

    case("join", rank)
    model, optimizer = start()
    for _ in range(2):
        for number in range(6 + 4 * rank):
            stepping(optimizer)(loss_of(model, rank, number))
        last = hvd.join()  # as in plain Horovod, the other rank has missed some updates
        hvd.broadcast_parameters(model.state_dict(), last)
        hvd.broadcast_optimizer_state(optimizer, last)
    fit(model, stepping(optimizer), rank, range(2), hvd.allgather_object)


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
    fit(engine, step, rank, range(16))
    engine.save_checkpoint(FOLDER)
    saved = copy.deepcopy(engine.module.state_dict())

    case("a resume", rank)
    engine, step = start(2)
    engine.load_checkpoint(FOLDER)
    torch.testing.assert_close(engine.module.state_dict(), saved, rtol=0, atol=0)
    fit(engine, step, rank, range(16, 24))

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
        pairs = (pair for step in range(8) for pair in zip(*batch(0, step), strict=True))
        samples = [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]
        for name, resume in ("Trainer", None), ("Trainer resumes", str(FOLDER / "checkpoint-8")):
            case(name, rank)
            settings = {"max_steps": 12, "save_steps": 8, "report_to": [], "disable_tqdm": True}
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

        for name, resume in ("our Trainer", None), ("ours resumes", str(FOLDER / "checkpoint-8")):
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
