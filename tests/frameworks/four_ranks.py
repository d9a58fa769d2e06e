"""What four ranks run for test_four_ranks.py: workers of two ranks, with DDP and with DeepSpeed.

torchrun --nproc-per-node 4 -m tests.frameworks.four_ranks FOLDER CHECK [CHECK ...]
"""

import gc
import json
import sys
import warnings
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import accelerate
import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import Trainer, TrainerCallback
from transformers.trainer_jit_checkpoint import JITCheckpointCallback

from consensus_opt import Method, controlled_streaming, local_sgd, quantized_gradients, streaming
from consensus_opt.integrations.accelerate import Accelerator
from consensus_opt.integrations.deepspeed import mean_state_dict
from consensus_opt.integrations.huggingface import ConsensusTrainer
from tests.frameworks import dropped_names
from tests.frameworks.loops import LOOPS, SAVED, Net, arguments, data, sgd
from tests.support.engines import closing_groups, wait_for_each_gather
from tests.support.launchers import Checks, attempt, report
from tests.support.problems import flat
from tests.support.streamed import adamw
from tests.support.vit import PERIOD, STEPS, Images, loss_on, vit

CHECKS = Checks(dropped_names=dropped_names.adapters)
JOB_TIMEOUT = 4321
PAIRS = {"replica_size": 2, "timeout": 60}
OURS = {"method": local_sgd(PERIOD), "consensus": PAIRS}
BLOCK = {"method": "local_sgd", "period": PERIOD, "total_steps": "auto", **PAIRS}
QUANTIZED = {"method": "quantized_gradients", **PAIRS}
FIRST_IS_BEST = {
    "load_best_model_at_end": True,
    "metric_for_best_model": "eval_loss",
    "greater_is_better": True,
    "save_total_limit": 1,
}


def replicas(name: str, folder: Path) -> dict[str, Any]:
    def loop(*given: Any, **changes: Any) -> Any:
        model = Net()
        model.register_buffer("statistics", torch.ones(3))  # DDP broadcasts it in each pass
        return LOOPS[name](model, *given, **OURS | changes)

    return {
        "whole": loop(folder),
        "again": loop(folder / "again", str(folder / SAVED)),
        "files": sorted(file.name for file in folder.glob(f"{SAVED}*/worker-*")),
        "refused": attempt(lambda: loop(folder, consensus={"replica_size": 3}))[1],
    }


def by_node(name: str, folder: Path) -> set[tuple[int, float]]:
    """Return the size of each process group that a training adds, and its timeout / the job's."""
    groups = dist.distributed_c10d._world.pg_map
    before, model, made = set(groups), Net(), set()

    def record(*_: Any) -> None:
        for group in groups.keys() - before:
            timeout = group._get_backend(torch.device("cpu")).options._timeout
            made.add((group.size(), timeout.total_seconds() / JOB_TIMEOUT))

    model.register_forward_hook(record)
    is_one_node = name == "lightning"  # which counts its devices, 4
    told = (
        pytest.warns(UserWarning, match="all 4 ranks are one worker")
        if is_one_node
        else nullcontext()
    )
    with pytest.MonkeyPatch.context() as environment, told:
        if not is_one_node:
            environment.setenv("LOCAL_WORLD_SIZE", "2")
        LOOPS[name](model, folder, method=local_sgd(PERIOD), consensus={"replica_size": "node"})
    return made


@CHECKS.add
def one_trainer(folder: Path) -> dict[str, Any]:
    """The same Trainer evaluates, trains, and then goes back to a checkpoint."""
    model, seen = Net(), {}
    given = arguments(folder), None, data(), data(1)
    trainer = ConsensusTrainer(model, *given, optimizers=sgd(model), **OURS)
    trainer.evaluate()
    for name, resume in ("whole", None), ("again", str(folder / SAVED)):
        seen[name] = model.head.seen = Net().head.seen
        trainer.train(resume)
    return seen


def config(folder: Path, stage: int, block: Any, gather: bool = True, **more: Any) -> str:
    automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
    values = dict.fromkeys((*automatic, "gradient_accumulation_steps"), "auto") | more
    values["zero_optimization"] = {
        "stage": stage,
        "reduce_bucket_size": 1000,
        "stage3_param_persistence_threshold": 0,
        "stage3_gather_16bit_weights_on_model_save": gather,
    }
    folder.mkdir(exist_ok=True)
    file = folder / f"{dist.get_rank()}.json"
    file.write_text(json.dumps(values | ({"consensus": block} if block else {})))
    return str(file)


def zero_trainer(stage: int, ours: bool, folder: Path) -> dict[str, Any]:
    class Mine(ConsensusTrainer if ours else Trainer):
        def create_optimizer(self, model: Any = None) -> Any:
            self.optimizer = self.optimizer or sgd(self.model)[0]
            return self.optimizer

    class Reader(TrainerCallback):
        """Reads the weight after the first round, as a callback for a moving average would."""

        def on_step_end(self, args: Any, state: Any, *_: Any, model: Any, **kwargs: Any) -> None:
            if state.global_step == PERIOD + 1:
                with import_module("deepspeed").zero.GatheredParameters(model.head.weight):
                    model.head.seen["read"] = model.head.weight.detach().clone()

    def train(place: Path, resume: str | None = None) -> Any:
        file, model = config(folder, stage, None if ours else BLOCK, gather=not ours), Net()
        given = arguments(place, deepspeed=file, **({} if resume else FIRST_IS_BEST))
        trainer = Mine(model, given, None, data(), data(1), **(OURS if ours else {}))
        trainer.add_callback(Reader())
        trainer.train(resume)
        trainer.evaluate()
        trainer.save_model(str(place / "final"))
        dist.barrier()
        logged = [line.get("consensus/rounds") for line in trainer.state.log_history]
        return model.head.seen | {"total_steps": trainer.optimizer.total_steps, "logged": logged}

    def exported(place: Path) -> Any:
        shards = ours and stage == 3
        state = mean_state_dict(place) if shards else load_file(place / "model.safetensors")
        return state["head.weight"]

    return {
        "whole": train(folder),
        "kept": [place.name for place in folder.glob("checkpoint-*")],
        "exported": [exported(folder / name) for name in (SAVED, "final")],
        "again": train(folder / "again", str(folder / SAVED)),
    }


def zero_accelerate(stage: int, ours: bool, folder: Path, block: Any = BLOCK) -> dict[str, Any]:
    def train(place: Path, resume: str | None = None) -> Any:
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
        file = config(folder, stage, None if ours else block, gradient_clipping=0.0)
        plugin = accelerate.DeepSpeedPlugin(file, zero3_init_flag=False)
        accelerate.PartialState(cpu=True).distributed_type = accelerate.DistributedType.DEEPSPEED
        make = partial(Accelerator, **OURS) if ours else accelerate.Accelerator
        accelerator = make(deepspeed_plugin=plugin)
        seen = LOOPS["accelerate"](Net(), place, resume, accelerator=accelerator)
        assert accelerator._models[0].zero_optimization_stage() == stage
        return seen

    return {"whole": train(folder), "again": train(folder / "again", str(folder / SAVED))}


@CHECKS.add
def zero_pretrained(folder: Path) -> dict[str, Any]:
    """``from_pretrained`` shards the model at stage 3; the JSON names optimizer and scheduler."""
    from transformers.integrations.deepspeed import unset_hf_deepspeed_config

    unset_hf_deepspeed_config()
    kind, test = type(vit()), Images(8, seed=1)
    vit().save_pretrained(folder / "base")
    dist.barrier()
    steps = dict.fromkeys(("warmup_max_lr", "warmup_num_steps", "total_num_steps"), "auto")
    optimizer = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
    scheduler = {"type": "WarmupDecayLR", "params": steps}
    file = config(folder, 3, BLOCK, optimizer=optimizer, scheduler=scheduler)
    short = {"max_steps": 4, "gradient_accumulation_steps": 1, "warmup_steps": 2}
    given = arguments(folder, deepspeed=file, per_device_eval_batch_size=2, **short)
    trainer = Trainer(kind.from_pretrained(folder / "base"), given, None, Images(), test)
    trainer.train()
    unset_hf_deepspeed_config()
    return {
        "rounds": trainer.optimizer.rounds,
        "evaluated": trainer.state.log_history[0]["eval_loss"],
        "exported": loss_on(kind.from_pretrained(folder / SAVED), test),
    }


@CHECKS.add
def zero_other_blocks(folder: Path) -> dict[str, Any]:
    def train(kind: Any, block: Any, **ours: Any) -> Any:
        given = arguments(folder, deepspeed=config(folder, 1, block), max_steps=2)
        trainer = kind(Net(), given, None, data(), data(1), **ours)
        trainer.train()
        return type(trainer).__name__, trainer.model.head.seen["weights"][-1]

    def without_deepspeed() -> str:
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
        plugin = accelerate.DeepSpeedPlugin(config(folder, 1, BLOCK))
        with warnings.catch_warnings(record=True) as caught:
            accelerate.Accelerator(cpu=True, deepspeed_plugin=plugin)
        return " ".join(str(each.message) for each in caught)

    return {
        "unread": without_deepspeed(),
        "none": train(Trainer, None),
        "disabled": train(Trainer, BLOCK | {"enabled": False}),
        "streaming": train(Trainer, {"method": "controlled_streaming", **PAIRS}),
        "no method": attempt(lambda: train(ConsensusTrainer, None))[1],
        "two methods": attempt(lambda: train(ConsensusTrainer, BLOCK, **OURS))[1],
    }


@CHECKS.add
def zero_quantized(folder: Path) -> dict[str, Any]:
    def train(place: Path, resume: str | None = None) -> Any:
        file, model = config(folder, 2, QUANTIZED), Net()
        Trainer(model, arguments(place, deepspeed=file), None, data(), data(1)).train(resume)
        return model.head.seen

    found = {"whole": train(folder), "again": train(folder / "again", str(folder / SAVED))}
    found["accelerate"] = zero_accelerate(3, False, folder / "accelerate", QUANTIZED)
    return found | {"exported": load_file(folder / SAVED / "model.safetensors")["head.weight"]}


@CHECKS.add
def zero_dropped_names(folder: Path) -> list[dict[str, Any]]:
    return [dropped_names.patches(folder, config(folder, 1, block)) for block in (None, BLOCK)]


def streams(method: Method, name: str, folder: Path) -> dict[str, Any]:
    def loop(*given: Any) -> Any:
        model, made, betas = Net(), [], set()
        model.optimizers = lambda trained: made.extend(adamw(trained)) or made
        model.register_forward_hook(lambda *_: betas.add(made[0].param_groups[0]["betas"]))
        options = PAIRS | {"total_steps": STEPS}
        return LOOPS[name](model, *given, method=method, consensus=options) | {"betas": betas}

    return {"whole": loop(folder), "again": loop(folder / "again", str(folder / SAVED))}


def quantized(name: str, size: int, folder: Path) -> dict[str, Any]:
    def loop(*given: Any, size: int = size) -> Any:
        options = {"replica_size": size, "timeout": 60}
        return LOOPS[name](Net(), *given, method=quantized_gradients(), consensus=options)

    found = {"whole": loop(folder), "again": loop(folder / "again", str(folder / SAVED))}
    dist.barrier()
    files = sorted(folder.glob(f"{SAVED}*/worker-*"))
    found["files"] = [file.name for file in files]
    dist.barrier()
    files[dist.get_rank()].unlink()
    return found | {"elsewhere": loop(folder / "elsewhere", str(folder / SAVED), size=3 - size)}


@CHECKS.add
def quantized_vit(folder: Path) -> dict[str, Any]:
    """One rank is asked to stop in the second step, as by SIGTERM; then the run is resumed."""

    class Stop(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, *_: Any, **kwargs: Any) -> None:
            self.manager.is_checkpoint_requested = (dist.get_rank(), state.global_step) == (1, 1)

    def train(place: Path, resume: str | None = None, stops: bool = False) -> Any:
        short = {"max_steps": 4, "gradient_accumulation_steps": 1, "eval_strategy": "no"}
        given = arguments(place, enable_jit_checkpoint=stops, **short)
        ours = {"method": quantized_gradients(), "consensus": PAIRS}
        trainer = ConsensusTrainer(vit(), given, None, Images(), **ours)
        for callback in list(trainer.callback_handler.callbacks):
            if isinstance(callback, JITCheckpointCallback):
                Stop.manager = callback.jit_manager
                trainer.add_callback(Stop())
        trainer.train(resume)
        return flat(trainer.model)

    whole, saved = train(folder / "whole"), folder / "checkpoint-2"
    train(folder, stops=True)
    dist.barrier()
    sizes = [(saved / name).stat().st_size for name in ("worker-3-of-4.pt", "optimizer.pt")]
    return {"whole": whole, "again": train(folder, str(saved)), "sizes": sizes}


def zero_lora(stage: int, folder: Path) -> dict[str, Any]:
    """Adapters in bf16, by DPPF with Trainer's own AdamW."""
    from peft import LoraConfig, get_peft_model

    def train(place: Path, resume: str | None = None) -> Any:
        block = {"method": "dppf", "period": PERIOD, **PAIRS}
        file = config(folder, stage, block, bf16={"enabled": "auto"})
        given = arguments(place, deepspeed=file, bf16=True, gradient_accumulation_steps=1)
        torch.manual_seed(0)
        model = get_peft_model(Layered(), LoraConfig(r=2, target_modules=["layer"]))
        seen, adapter = {True: [], False: []}, model.layer.lora_B["default"]
        adapter.register_forward_hook(lambda m, *_: seen[m.training].append(m.weight.data.clone()))
        Trainer(model, given, None, data(), data(1)).train(resume)
        return {"trained": seen[True], "evaluated": seen[False]}

    found = {"whole": train(folder), "again": train(folder / "again", str(folder / SAVED))}
    exported = load_file(folder / SAVED / "adapter_model.safetensors")
    return found | {"exported": exported["base_model.model.layer.lora_B.weight"]}


class Layered(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(5, 8)

    def forward(self, x: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
        return {"loss": self.layer(x).float().square().mean()}


@CHECKS.add
def zero_lightning(folder: Path) -> None:
    """The strategy refuses to fit on CPUs, so only its call of ``initialize`` is run."""
    values = {"train_micro_batch_size_per_gpu": 2, "consensus": BLOCK}
    strategy = pl.strategies.DeepSpeedStrategy(
        config=values, parallel_devices=[torch.device("cpu", 0)]
    )
    model = Net()
    with pytest.warns(match="was not read.*under Lightning use ConsensusStrategy"):
        strategy._setup_model_and_optimizer(model, sgd(model)[0])


STREAMED = {
    "streams": streaming(2, topology="ring"),
    "one_bit": controlled_streaming(topology="ring"),
    "low_rank": controlled_streaming(),
}
CHECKS.update({f"{k}_{n}": partial(streams, STREAMED[k], n) for k in STREAMED for n in LOOPS})
CHECKS.update({f"quantized_{n}_{s}": partial(quantized, n, s) for n in LOOPS for s in (1, 2)})
CHECKS.update({f"node_{name}": partial(by_node, name) for name in LOOPS})
CHECKS.update({f"zero_lora_{stage}": partial(zero_lora, stage) for stage in (2, 3)})
CHECKS.update({name: partial(replicas, name) for name in LOOPS})
CHECKS.update(
    (f"{check.__name__}_{stage}_{whose}", partial(check, stage, whose == "ours"))
    for check in (zero_trainer, zero_accelerate)
    for stage in range(4)
    for whose in ("ours", "theirs")
)


def main(folder: str, *names: str) -> None:
    for name in ("peft", "deepspeed") if find_spec("deepspeed") else ():
        import_module(name)
    wait_for_each_gather()
    gc.freeze()  # Trainer and DeepSpeed collect garbage often, and would walk all imports
    dist.init_process_group("gloo", timeout=timedelta(seconds=JOB_TIMEOUT))
    warnings.filterwarnings("error", category=UserWarning, module="consensus_opt")
    found = {
        name: attempt(partial(CHECKS[name], Path(folder, name))) for name in closing_groups(names)
    }
    report(dist.get_rank(), found)


if __name__ == "__main__":
    main(*sys.argv[1:])
