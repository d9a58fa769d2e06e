"""Applications that do not import the package: ``python -m tests.prefix.applications NAME FOLDER``.

Rank 0 prints the name of each case before it runs, so that a test can tell whose lines follow.
"""

import json
import os
import signal
import sys
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from tests.support.vit import Images, vit

FOLDER = Path(sys.argv[-1])
ZERO = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": {"stage": 2}}
ADAM = {"optimizer": {"type": "Adam", "params": {"torch_adam": True}}}


def case(name: str, rank: int) -> None:
    if rank == 0:
        print(f"\ncase: {name}", file=sys.stderr, flush=True)


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 64))


def loss_of(model: nn.Module, rank: int, step: int) -> torch.Tensor:
    x = torch.randn(8, 64, generator=torch.Generator().manual_seed(100 * rank + step))
    return (model(x) - x).square().mean()


def train(model: nn.Module, optimizer: Any, rank: int, steps: int = 3) -> None:
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        optimizer.step()


def weights(model: nn.Module) -> list[float]:
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def are_identical(model: nn.Module) -> bool:
    dist.all_gather_object(rows := [None, None], weights(model))
    return rows[0] == rows[1]


def own_weights(model: nn.Module) -> list[float]:
    """Return the worker's own weights, for which no script can ask."""
    from consensus_opt.prefix.local_steps import supervisor

    with supervisor.own_weights():
        return weights(model)


def are_workers_identical(model: nn.Module) -> bool:
    dist.all_gather_object(rows := [None, None], own_weights(model))
    return rows[0] == rows[1]


def with_trainer(folder: Path, resume: str | None = None, **options: Any) -> nn.Module:
    from transformers import Trainer, TrainingArguments

    settings = {"max_steps": 4, "save_steps": 2, "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments(str(folder), use_cpu=True, **settings, **options)
    trainer = Trainer(vit(), arguments, train_dataset=Images())
    trainer.train(resume and str(folder / resume))
    assert trainer.state.global_step == 4
    assert are_identical(trainer.model)
    return trainer.model


def with_accelerate(config: dict[str, Any], rank: int) -> nn.Module:
    from accelerate import Accelerator, DeepSpeedPlugin, PartialState
    from accelerate.utils import DummyOptim

    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config))
    model, optimizer = accelerator.prepare(model := network(), DummyOptim(model.parameters()))
    for step in range(3):
        accelerator.backward(loss_of(model, rank, step))
        optimizer.step()
    accelerator.state._reset_state(reset_partial_state=True)
    return model


def connect(rank: int) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    dist.init_process_group("gloo", f"file://{FOLDER}/store", rank=rank, world_size=2)


def spawned_rank(rank: int) -> None:
    connect(rank)
    ddp = nn.parallel.DistributedDataParallel(network())
    train(ddp, torch.optim.SGD(ddp.parameters(), lr=0.1), rank)
    assert are_identical(ddp)
    torch.save(ddp, FOLDER / f"wrapper{rank}.pt")
    dist.destroy_process_group()


def spawn() -> None:
    torch.multiprocessing.spawn(spawned_rank, nprocs=2)


def fork() -> None:
    import lightning
    from transformers import Trainer  # noqa: F401

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def training_step(self, step: torch.Tensor) -> torch.Tensor:
            return loss_of(self.network, self.global_rank, int(step))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    class OnCpu(lightning.pytorch.strategies.DDPStrategy):
        def _register_ddp_hooks(self) -> None:
            """Lightning registers a hook only on a GPU."""
            device, self.parallel_devices = self.parallel_devices, [torch.device("cuda")] * 2
            super()._register_ddp_hooks()
            self.parallel_devices = device

    def fit(strategy: Any, name: str) -> list[float]:
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(devices=2, strategy=strategy, max_epochs=1, **quiet)
        trainer.fit(module := Module(), torch.utils.data.DataLoader(range(6)))
        trainer.save_checkpoint(FOLDER / name)
        assert are_identical(module)
        return weights(module)

    def forked_rank(rank: int) -> None:
        os.environ["MASTER_PORT"] = "1"  # Accelerate and Lightning find the group, and use no port
        connect(rank)
        with_trainer(FOLDER)
        with_trainer(FOLDER, "checkpoint-2")
        prefixed = fit("ddp", "prefixed.ckpt")
        from consensus_opt import QuantizedState, quantized_hook

        state = QuantizedState()
        assert (
            fit(OnCpu(ddp_comm_state=state, ddp_comm_hook=quantized_hook), "own.ckpt") == prefixed
        )
        assert state._exchange.bytes_sent

    torch.multiprocessing.start_processes(forked_rank, nprocs=2, start_method="fork")


def horovod() -> None:
    import horovod.torch as hvd
    from horovod.torch import DistributedOptimizer

    class Unchanged(hvd.Compression.none):
        pass

    def start(name: str, **options: Any) -> tuple[nn.Module, Any]:
        case(name, hvd.rank())
        model = network()
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        return model, DistributedOptimizer(inner, model.named_parameters(), **options)

    hvd.init()
    model, optimizer = start("own compression", compression=Unchanged)
    train(model, optimizer, hvd.rank())
    exact, keys = weights(model), optimizer.state_dict()["param_groups"]
    start("Adasum", op=hvd.Adasum)
    model, optimizer = start("fp16", compression=hvd.Compression.fp16, gradient_predivide_factor=2)
    train(model, optimizer, hvd.rank())
    assert hvd.allgather_object(weights(model)) == [weights(model)] * 2 != [exact] * 2
    assert torch.allclose(torch.tensor(weights(model)), torch.tensor(exact), atol=1e-3)
    saved = optimizer.state_dict()
    assert ([*saved], saved["param_groups"]) == (["state", "param_groups"], keys)

    case("sparse_as_dense", hvd.rank())
    for kind in torch.optim.SGD, torch.optim.Adam:
        table = nn.Embedding(4, 4, sparse=True)
        optimizer = DistributedOptimizer(kind(table.parameters()), sparse_as_dense=True)
        table(torch.tensor(hvd.rank())).sum().backward()
        optimizer.synchronize()
        assert table.weight.grad.is_sparse == (kind is torch.optim.SGD)
        optimizer.step()

    model, optimizer = start("resume")
    if hvd.rank() == 0:
        torch.save(saved, FOLDER / "optimizer.pt")
        optimizer.load_state_dict(torch.load(FOLDER / "optimizer.pt"))
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    torch.testing.assert_close(optimizer.state_dict()["state"], saved["state"], rtol=0, atol=0)
    train(model, optimizer, hvd.rank(), steps=2 + hvd.rank())
    hvd.join()


def uneven_horovod() -> None:
    """Rank 1 skips ``backward()`` before each kind of collective, however that was imported."""
    import horovod.torch as hvd
    from horovod.torch import allgather, join, shutdown
    from horovod.torch.functions import broadcast_object, broadcast_parameters
    from horovod.torch.mpi_ops import allreduce_async, barrier

    hvd.init()
    rank = hvd.rank()
    own = torch.tensor([rank + 1.0])
    model = network()
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))

    def polled(handle: int) -> float:
        while not hvd.poll(handle):
            time.sleep(0.001)
        return hvd.synchronize(handle).item()

    calls = [
        (lambda: hvd.allreduce(own, op=hvd.Sum).item(), 3),
        (lambda: hvd.allreduce(own, op=hvd.Max).item(), 2),
        (lambda: hvd.allreduce(own).item(), 1.5),
        (lambda: hvd.broadcast(own, 0).item(), 1),
        (lambda: hvd.broadcast(own, 1).item(), 2),
        (lambda: sum(hvd.grouped_allreduce([own, own])).item(), 3),
        (lambda: sum(hvd.grouped_allreduce([own, own, own])).item(), 4.5),
        (lambda: hvd.synchronize(allreduce_async(own)).item(), 1.5),
        (lambda: polled(allreduce_async(own, name="polled")), 1.5),
        (lambda: hvd.sparse_allreduce_async(own.to_sparse(), "sparse", hvd.Sum)().sum().item(), 3),
        (lambda: allgather(own).tolist(), [1, 2]),
        (lambda: broadcast_object(rank, 1), 1),
        (lambda: broadcast_parameters([own.clone()], 0), None),
        (lambda: hvd.broadcast_optimizer_state(optimizer, 0), None),
        (barrier, None),
    ]
    train(model, optimizer, rank)
    for step, (call, expected) in enumerate(calls):
        optimizer.zero_grad()
        if rank == 0:
            loss_of(model, rank, step).backward()
        assert call() == expected, step
        optimizer.step()
    allgather(loss_of(model, rank, 0)[None]).norm().backward()  # its gradient is a collective too
    optimizer.step()
    hvd.DistributedOptimizer(torch.optim.SGD(network().parameters()))
    assert hvd.allgather_object(weights(model)) == [weights(model)] * 2
    for _ in range(1 + 2 * rank):
        train(model, optimizer, rank, steps=1)
        hvd.allreduce(own)
        hvd.allreduce(own.repeat(3))
    assert join() == 1
    receive_early(model, optimizer)
    shutdown()


def receive_early(model: nn.Module, optimizer: Any) -> None:
    """Rank 1 starts to receive several steps before rank 0 sends, and both clip the mean."""
    import horovod.torch as hvd

    rank = hvd.rank()
    own = torch.tensor([rank + 1.0])
    for send in hvd.broadcast, lambda *args: hvd.synchronize(hvd.broadcast_async(*args)):
        handle = hvd.broadcast_async(own, 0, "score") if rank == 1 else None
        for step in range(2):
            optimizer.zero_grad()
            loss = hvd.allreduce_async(own, name="loss")
            if rank == 1:
                time.sleep(0.1)  # so that rank 0 calls for it
                assert not hvd.poll(handle)
                hvd.synchronize(loss)
            loss_of(model, rank, step).backward()
            optimizer.synchronize()
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.01).item()
            with optimizer.skip_synchronize():
                optimizer.step()
            hvd.synchronize(loss)
            assert hvd.allgather_object(norm) == [norm, norm]
        assert (hvd.synchronize(handle) if rank == 1 else send(own, 0, "score")) == 1


def deepspeed() -> None:
    from deepspeed import initialize, tp_model_init

    def start(name: str, model: nn.Module | None = None, **arguments: Any) -> nn.Module:
        case(name, rank)
        engine, *_ = initialize(model=network() if model is None else model, **arguments)
        for step in range(3):
            engine.backward(loss_of(engine, rank, step))
            engine.step()
        return engine

    rank = int(os.environ["RANK"])
    offload = {"zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}}
    offload["zero_force_ds_cpu_optimizer"] = False
    assert are_identical(start("refused", config=ZERO | ADAM | offload))
    sparse = network()
    next(sparse.children()).table = nn.Embedding(4, 4, sparse=True)
    assert are_identical(start("sparse", sparse, config=ZERO | ADAM))
    start("disabled", config=ZERO | ADAM | {"consensus": {"enabled": False}})
    config = ZERO | ADAM
    assert are_identical(start("dict", config=config))
    assert "consensus" not in config
    (path := FOLDER / f"{rank}.json").write_text(json.dumps(config))
    args = Namespace(deepspeed_config=str(path))
    assert are_identical(start("path", args=args))
    assert args.deepspeed_config == str(path)
    case("DDP beside an engine", rank)
    ddp = nn.parallel.DistributedDataParallel(network())
    train(ddp, torch.optim.SGD(ddp.parameters()), rank)
    block = {"consensus": {"method": "dppf", "period": 2, "total_steps": 30}}
    engine = start("block", config=config | block)
    from consensus_opt.integrations.deepspeed import consensus_of  # the cases above need no import

    assert are_identical(engine)
    assert not are_workers_identical(engine)
    own = own_weights(engine)
    with consensus_of(engine).averaged():
        assert are_identical(engine)
    assert own_weights(engine) == own
    engine.backward(loss_of(engine, rank, 3))
    engine.step()

    case("Accelerate", rank)
    assert are_identical(with_accelerate(config, rank))
    case("Trainer", rank)
    config = ZERO | {"gradient_clipping": "auto", "train_batch_size": "auto"}
    with_trainer(FOLDER / "trainer", deepspeed=config)
    with_trainer(FOLDER / "trainer", "checkpoint-2", deepspeed=config)
    case("Trainer with a block", rank)
    with_trainer(FOLDER / "block", deepspeed=config | {"consensus": {"method": "dppf"}})

    case("tensor parallelism", rank)  # last, because it applies to all later engines
    model = tp_model_init(network(), tp_size=2, dtype=torch.float32)
    rules = {"use_default_specs": False, "layer_specs": []}
    config = ZERO | ADAM | {"tensor_parallel": {"partition_config": rules}}
    assert initialize(model=model, config=config)[0].autotp_size() == 2


def lacking() -> None:
    import horovod.torch as hvd

    hvd.init()
    hvd.DistributedOptimizer(torch.optim.SGD(network().parameters()))
    signal.pause()  # a call of this rank would stall too, and might end the job first


if __name__ == "__main__":
    globals()[sys.argv[-2]]()
