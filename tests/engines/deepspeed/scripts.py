"""Scripts that know nothing of consensus, each run without the block and with ``local_sgd(1)``.

With plain SGD the mean of the workers' steps is the step along the mean gradient, so the two runs
have to agree; test_deepspeed_scripts.py compares them.
"""

import json
import os
import warnings
from argparse import Namespace
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import deepspeed
import torch
import torch.distributed as dist
from deepspeed import initialize as imported_before_the_package
from deepspeed.moe.layer import MoE
from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer
from deepspeed.runtime import bf16_optimizer
from deepspeed.runtime.zero import stage3, stage_1_and_2
from deepspeed.runtime.zero.offload_config import OffloadStateTypeEnum
from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint
from torch import Tensor, nn
from torch.distributed import distributed_c10d

from consensus_opt.integrations.deepspeed import consensus_of
from tests.engines.deepspeed.jobs import SCRIPTS
from tests.engines.deepspeed.rank import (
    MEAN,
    config,
    error,
    loss_of,
    masters,
    overflow,
    rank,
    rounded,
    train,
    weights,
)
from tests.support.dropped import without
from tests.support.engines import freeing, is_lowest_deepspeed
from tests.support.launchers import Checks
from tests.support.problems import mlp

CHECKS = Checks()
Block = dict[str, Any] | None
LOCAL = {"method": "local_sgd", "period": 9}
CONTROL = {"method": "consensus_control", "topology": "ring"}


def start(block: Block, stage: int, dtype: str = "fp32", model: Any = None, **more: Any) -> Any:
    """An engine with plain SGD, from DeepSpeed's own ``initialize``."""
    model = mlp() if model is None else model
    made = config(stage, dtype, block, zero_allow_untested_optimizer=True, **more)
    made["zero_optimization"]["stage3_gather_16bit_weights_on_model_save"] = True
    if block is None:
        del made["consensus"]
    group = {"params": list(model.parameters()), "name": "all"}
    optimizer = torch.optim.SGD(split_params_into_different_moe_groups_for_optimizer(group), 0.1)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=made)[0]


def flat(state: dict[str, Tensor]) -> Tensor:
    return torch.cat([state[name].flatten() for name in mlp().state_dict()])


def compared(script: Callable[..., Any], folder: Path, cases: Any) -> dict[Any, Any]:
    """By stage and replica size: what the script finds without the block, and with it."""
    results, bare = {}, {}
    for stage, size in freeing(cases):
        place = folder / script.__name__ / str(stage)
        if stage not in bare:
            bare[stage] = script(None, stage, place / "bare")
        ours = script(MEAN | {"replica_size": size}, stage, place / str(size))
        results[stage, size] = bare[stage], ours
    return results


def counters(engine: Any) -> list[Any]:
    return [
        *(engine.global_steps, engine.global_samples, engine.micro_steps, engine.skipped_steps),
        *(each() for each in engine.get_batch_info()),
        *(engine.dp_world_size, engine.world_size, dist.get_rank(engine.data_parallel_group)),
        *(engine.config["train_batch_size"], engine.tput_timer.batch_size),
        *(engine.get_lr(), engine.was_step_applied()),
    ]


def usual(block: Block, stage: int, place: Path) -> dict[str, Any]:
    """Train, save, export, resume, and change the batch size."""
    warm_up = {"type": "WarmupLR", "params": {"warmup_num_steps": 3, "warmup_max_lr": 0.1}}
    settings = {"train_batch_size": 64, "scheduler": warm_up}
    engine = start(block, stage, **settings)
    found: dict[str, Any] = {"nothing saved": engine.load_checkpoint(place)}
    train(engine, range(6)).save_checkpoint(place, client_state={"epoch": 7})
    engine.save_checkpoint(place, "best", save_latest=False)
    engine.save_16bit_model(place)
    dist.barrier()
    tag = (place / "latest").read_text()
    found["files"] = tag, sorted(os.listdir(place))
    found["files of rank 0"] = sorted(p.name for p in (place / tag).glob("*rank_0_*"))
    found["16 bit"] = flat(torch.load(place / "pytorch_model.bin"))
    found["exported"] = flat(
        get_fp32_state_dict_from_zero_checkpoint(place)
        if stage
        else torch.load(place / tag / "mp_rank_00_model_states.pt", weights_only=False)["module"]
    )
    found["counters"] = [counters(engine)]
    engine.destroy()
    engine = start(block, stage, model=mlp(1), **settings)
    client_state = engine.load_checkpoint(place)[1]
    found["client state"] = sorted(client_state), client_state["epoch"]
    found["uneven batch"] = error(lambda: engine.set_train_batch_size(48))
    engine.set_train_batch_size(32)
    found["counters"].append(counters(train(engine, range(6, 8))))
    engine.set_train_micro_batch_size(2)
    found["counters"].append(counters(engine))
    found["data"] = [x.tolist() for x in engine.deepspeed_io(range(16), num_local_io_workers=0)]
    return found | {"weights": weights(engine)}


def unusual(block: Block, stage: int, place: Path) -> dict[str, Any]:
    """The other ways to take a step, one after another."""
    with deepspeed.zero.Init(enabled=stage == 3, dtype=torch.float32):
        model = mlp()
    engine, found = start(block, stage, model=model), {}
    scheduler = torch.optim.lr_scheduler.StepLR(engine.basic_optimizer, 1, 0.5)
    engine.backward(loss_of(engine, 0))
    engine.optimizer.step()
    engine.optimizer.zero_grad()
    scheduler.step()
    found["optimizer.step()"] = weights(engine)
    if stage:
        engine.scale(loss_of(engine, 1)).backward()
        engine.step()
        found["loss.backward()"] = weights(engine)
    coalescing = nullcontext if is_lowest_deepspeed() else engine.coalesce_grad_reduction
    with coalescing() if stage else engine.no_sync():
        engine.backward(loss_of(engine, 2))
        engine.backward(loss_of(engine, 3))
    if not stage:
        engine.allreduce_gradients()
    engine.step()
    found["one reduction"] = weights(engine)
    for step in (4, 5):
        engine.set_gradient_accumulation_boundary(step == 5)
        train(engine, [step])
    engine.empty_partition_cache()
    found |= written(engine, consensus_of(engine).averaged if block else nullcontext)
    return found | {"own boundary": weights(engine), "steps": engine.global_steps}


def written(engine: Any, averaged: Any) -> dict[str, Tensor]:
    """Write through ``.data``, evaluate, and step; at stage 3 one rank writes for all."""
    found = {}
    for writer in (0, 3):
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=writer):
            if rank() == writer or engine.zero_optimization_stage() < 3:
                engine.module[0].weight.data.mul_(0.5)
        if writer:  # without this call, ZeRO's next step drops the write
            getattr(engine.optimizer, "refresh_fp32_params", lambda: None)()
        with averaged():
            found[f"evaluated {writer}"] = weights(engine)
        found[f"written {writer}"] = weights(engine)
        found[f"stepped {writer}"] = weights(train(engine, [6]))
    return found


class Experts(nn.Module):
    def __init__(self, ranks: int = 2) -> None:
        super().__init__()
        self.rest = mlp(rank())
        self.layer = MoE(6, nn.Linear(6, 6), 2, ranks, min_capacity=8, use_rts=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.rest(self.layer(x)[0])


def with_experts(block: Block, stage: int, place: Path) -> dict[str, Any]:
    engine = start(block, stage, model=Experts())
    first = weights(engine)
    train(engine, range(2)).save_checkpoint(place)
    engine = start(block, stage, model=Experts())
    # Without ZeRO, the bare engine of DeepSpeed 0.19.0 cannot load the optimizer of such a model.
    engine.load_checkpoint(place, load_optimizer_states=stage > 0 or not is_lowest_deepspeed())
    return {"start": first, "weights": weights(train(engine, [2]))}


@CHECKS.add
def both_ways(folder: Path) -> dict[str, Any]:
    scripts = usual, unusual, with_experts
    return {each.__name__: compared(each, folder, SCRIPTS[each.__name__]) for each in scripts}


@CHECKS.add
def local_steps(folder: Path) -> dict[str, Any]:
    """Weights after steps whose gradients DeepSpeed would reduce over all ranks."""
    found = {}
    engine = start(LOCAL, 1, "bf16", data_types={"grad_accum_dtype": "fp32"})
    loss_of(engine, 0).backward()
    engine.step()
    found["loss.backward()"] = weights(engine)
    engine = start(LOCAL, 0)
    engine.backward(loss_of(engine, 0))
    engine.allreduce_gradients()
    engine.step()
    found["allreduce_gradients()"] = weights(engine)
    for ranks in (1, 2):
        engine = train(start(LOCAL, 0, model=Experts(ranks)), [0])
        found[f"ep_size={ranks}"] = weights(engine)[-42:]
    return found


@CHECKS.add
def hook(folder: Path) -> dict[str, Any]:
    """For each way to start an engine: whether it has consensus, and the warnings of the block."""
    named = config(optimizer={"type": "SGD", "params": {"lr": 0.1}})
    file = folder / f"marked_{rank()}.json"
    file.write_text(json.dumps(named), "utf-8-sig")
    misspelt = {key.replace("consensus", "Concensus"): value for key, value in named.items()}
    too_deep = json.loads(json.dumps(named))
    too_deep["optimizer"]["consensus"] = too_deep.pop("consensus")
    ways = {
        "file": (deepspeed.initialize, str(file)),
        "imported before": (imported_before_the_package, named),
        "disabled": (deepspeed.initialize, named | {"consensus": MEAN | {"enabled": "false"}}),
        "no optimizer": (deepspeed.initialize, config()),
        "misspelt": (deepspeed.initialize, misspelt),
        "too deep": (deepspeed.initialize, too_deep),
        "past the hook": (deepspeed.initialize.__wrapped__, named),
    }
    found = {}
    for name, (initialize, given) in ways.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            engine = initialize(Namespace(deepspeed_config=given), mlp())[0]
        has_consensus = error(lambda engine=engine: consensus_of(engine))[0] == "none"
        found[name] = has_consensus, any("block" in str(each.message) for each in caught)
    return found


@CHECKS.add
def refusals(folder: Path) -> dict[str, Any]:
    """Errors, by the advice that they should give."""
    pipeline = deepspeed.PipelineModule(list(mlp()), num_stages=1)
    engine = train(start(MEAN, 3), [0])
    engine.offload_states([OffloadStateTypeEnum.lp_params], pin_memory=False)
    return {
        "torch.nn.Sequential": error(lambda: start(MEAN, 0, model=pipeline)),
        '"replica_size": 2': error(lambda: start(MEAN | {"replica_size": 1}, 0, model=Experts())),
        '"total_steps": 10000': error(lambda: train(start(CONTROL, 0), [0])),
        '"topology": "ring"': error(lambda: start(CONTROL | {"topology": "torus:3"}, 0)),
        "engine.reload_states()": error(consensus_of(engine).eval),
    }


@CHECKS.add
def timeout_of_own_group(folder: Path) -> None:
    dist.init_process_group("gloo", timeout=timedelta(hours=2))


@CHECKS.add
def timeouts(folder: Path) -> list[float]:
    """The distinct timeouts of the process groups that an engine with experts creates."""
    deepspeed.init_distributed()
    before = set(distributed_c10d._world.pg_map)
    engine = start(MEAN | {"timeout": "auto"}, 2, model=Experts())
    groups = set(distributed_c10d._world.pg_map) - before
    assert engine.mpu.get_data_parallel_group() in groups
    backends = [group._get_backend(torch.device("cpu")) for group in groups]
    return sorted({backend.options._timeout.total_seconds() for backend in backends})


class Older(type(deepspeed)):
    """DeepSpeed 0.18.5 as others see it; its own functions still find their globals."""

    __version__ = property(lambda _: "0.18.5")
    load_ds_config = property()


@CHECKS.add
def older_deepspeed(folder: Path) -> list[list[str]]:
    """What ``initialize`` raises for a file without the block, and for one with it."""
    named, found = config(optimizer={"type": "SGD", "params": {"lr": 0.1}}), []
    file, kind = folder / f"older_{rank()}.json", type(deepspeed)
    deepspeed.__class__ = Older
    for block in (None, MEAN):
        file.write_text(json.dumps(named | {"consensus": block}))
        found.append(error(lambda: deepspeed.initialize(model=mlp(), config=str(file))))
    deepspeed.__class__ = kind
    return found


@CHECKS.add
def dropped_names(folder: Path) -> dict[str, dict[str, Any]]:
    """What ``initialize`` raises without a needed name; without others, a restart's clock."""
    engine, zero = "deepspeed.DeepSpeedEngine", "deepspeed.runtime.zero"
    stage_3 = f"{zero}.stage3.DeepSpeedZeroOptimizer_Stage3"
    stages = {
        f"{engine}._checkpoint_tag_validation": 0,
        f"{zero}.stage_1_and_2.DeepSpeedZeroOptimizer.update_lp_params": 1,
        f"{zero}.stage_1_and_2.DeepSpeedZeroOptimizer.refresh_fp32_params": 2,
        f"{stage_3}._reassign_or_swap_out_partitioned_parameters": 3,
    }
    block = {"method": "controlled_streaming"}

    def started(stage: int) -> int:
        return start(block, stage).global_steps

    def restart() -> int:
        train(start(block, 1), range(3)).save_checkpoint(folder / "dropped")
        again = start(block, 1)
        again.load_checkpoint(folder / "dropped")
        return consensus_of(again).clock

    optional = [f"{engine}.load_moe_state_dict"]
    if hasattr(deepspeed.runtime.engine, "get_fp32_state_dict_from_zero_checkpoint"):  # 0.19
        optional.append("deepspeed.runtime.engine.get_fp32_state_dict_from_zero_checkpoint")
    return {
        "needed": {path: without(path, partial(started, stage)) for path, stage in stages.items()},
        "optional": {path: without(path, restart) for path in optional},
    }


@CHECKS.add
def lengths(folder: Path) -> dict[str, Any]:
    """``total_steps`` after a step, by where the length of training is written."""
    decay = {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 2, "total_num_steps": 40}}
    named = config(0, "fp32", CONTROL, optimizer={"type": "SGD", "params": {"lr": 0.1}})
    cosine = partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=50)
    engines = {
        "configuration": start(CONTROL, 0, scheduler=decay),
        "client": deepspeed.initialize(model=mlp(), lr_scheduler=cosine, config=named)[0],
        "block": start(CONTROL | {"total_steps": 60}, 0, scheduler=decay),
    }
    return {name: consensus_of(train(each, [0])).total_steps for name, each in engines.items()}


@CHECKS.add
def never_pushes(folder: Path) -> list[str]:
    """The warnings of DPPF under a schedule that has no length and never falls."""
    warm_up = {"type": "WarmupLR", "params": {"warmup_num_steps": 2}}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(start({"method": "dppf", "period": 1}, 1, scheduler=warm_up), range(24))
    return [str(each.message) for each in caught]


@CHECKS.add
def leaders(folder: Path) -> dict[str, Any]:
    """The weights after a round that copies the leader, and before it in a run without rounds."""
    block = {"method": "dppf", "average": "leader", "period": 1, "alpha": 1, "lam": 0}
    by_backward, by_script = start(block, 2), start(block, 2)
    loss = loss_of(by_script, 0)
    by_script.backward(loss)
    consensus_of(by_script).report_loss(-loss)
    by_script.step()
    ends = [masters(train(each, [0])) for each in (start(LOCAL, 2), by_backward)]
    return {"loss": loss.item(), "own": ends[0], "lowest": ends[1], "reported": masters(by_script)}


def expensive_calls(engine: Any) -> Counter[str]:
    """Device syncs from the end of a step to the next forward pass, and rebuilds of the weights."""
    calls: Counter[str] = Counter()
    counted = [
        (deepspeed.get_accelerator(), "synchronize"),
        (stage_1_and_2, "all_gather_dp_groups"),
        (bf16_optimizer, "all_gather_dp_groups"),
        (stage3.DeepSpeedZeroOptimizer_Stage3, "_partition_all_parameters"),
    ]
    engine.module[0].register_forward_pre_hook(lambda *_: calls.update(early=calls["synchronize"]))
    train(engine, range(4))
    with ExitStack() as stack:
        for owner, name in counted:
            stack.enter_context(patch.object(owner, name, counting(calls, getattr(owner, name))))
        train(engine, [4])
    return calls


def counting(calls: Counter[str], function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **kwargs: calls.update([function.__name__]) or function(*args, **kwargs)


@CHECKS.add
def step_costs(folder: Path) -> dict[int, Any]:
    blocks = (None, {"method": "streaming"})
    return {s: [expensive_calls(start(b, s, "bf16")) for b in blocks] for s in freeing(range(4))}


@CHECKS.add
def skipped_updates(folder: Path) -> list[Any]:
    """Whether the weights follow a round that is applied in a step whose update rank 1 skips."""
    runs = (overflow(stage, {"method": "streaming"}, 3) for stage in freeing(range(4)))
    return [(seen["applied"][2], rounded(engine)) for engine, seen in runs]
