"""What the checks of DeepSpeed share: this rank's engines and weights, and a report of results."""

import gc
import logging
import os
import traceback
from collections.abc import Callable, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.accelerator import get_accelerator
from torch import Tensor, nn

from consensus_opt.integrations.deepspeed import consensus_of, initialize
from tests.support.engines import freeing, wait_for_each_gather
from tests.support.launchers import report
from tests.support.problems import batch, mlp

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
RING = {"method": "gossip_sgd", "topology": "ring"}
MEAN = {"method": "local_sgd", "period": 1}
STEPS = 6
RESUMED = [(0, "fp32"), (0, "bf16"), (1, "bf16"), (2, "fp16"), (3, "fp32"), (3, "bf16")]


def run(checks: Mapping[str, Callable[..., Any]], folder: str, *names: str) -> None:
    torch.set_num_threads(1)
    if hasattr(os, "SCHED_BATCH"):  # gloo's threads would preempt the sender, and spin on its lock
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    deepspeed.utils.logger.setLevel(logging.ERROR)
    # The CPU computes in fp16, only slowly; DeepSpeed wants oneDNN to do it.
    get_accelerator().is_fp16_supported = lambda: True
    wait_for_each_gather()
    results: dict[str, Any] = {}
    gc.freeze()  # DeepSpeed collects garbage for each engine, and would search all imports
    try:
        for name in freeing(names):
            results[name] = checks[name](Path(folder))
            report(rank(), results)
    except BaseException:
        # The other ranks cannot go on either.
        results["failed"] = f"{name} on rank {rank()}:\n{traceback.format_exc()}"
        report(rank(), results)
        raise
    dist.barrier()
    dist.destroy_process_group()


def rank() -> int:
    return int(os.environ["RANK"])


def config(
    stage: int = 0, dtype: str = "fp32", consensus: dict[str, Any] | None = None, **more: Any
) -> dict[str, Any]:
    zero = {"stage": stage, "reduce_bucket_size": 10_000, **more.pop("zero", {})}
    made = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}
    made |= {"gradient_clipping": 0.0, **more}  # DeepSpeed clips at norm 1 by default
    if "optimizer" in made:  # DeepSpeed 0.19.0 removes "torch_adam" from the caller's dict
        made["optimizer"] = deepcopy(made["optimizer"])
    if dtype != "fp32":
        made[dtype] = {"enabled": True, **({"loss_scale": 128.0} if dtype == "fp16" else {})}
    return {**made, "consensus": {"timeout": 30, **(consensus or RING)}}


def sgd(parameters: Any) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True)


def make(stage: int = 0, dtype: str = "fp32", seed: int = 0, **more: Any) -> Any:
    model = mlp(seed)
    return initialize(
        model=model, optimizer=sgd(model.parameters()), config=config(stage, dtype, **more)
    )[0]


def loss_of(engine: Any, step: int) -> Tensor:
    x, y = batch(rank(), step)
    dtype = next(engine.module.parameters()).dtype
    return nn.functional.cross_entropy(engine(x.to(dtype)).float(), y)


def train(engine: Any, steps: Any) -> Any:
    for step in steps:
        engine.backward(loss_of(engine, step))
        engine.step()
    return engine


def overflow(stage: int, consensus: dict[str, Any], steps: int) -> tuple[Any, dict[str, Any]]:
    """An engine in fp16 after an infinite loss on rank 1 in step 2, and what it made of it."""
    model = mlp()
    made = config(stage, "fp16", consensus)
    made["fp16"] = {"enabled": True, "initial_scale_power": 8, "hysteresis": 1}
    engine = initialize(model=model, optimizer=sgd(model.parameters()), config=made)[0]
    applied = []
    for step in range(steps):
        loss = loss_of(engine, step)
        engine.backward(loss * float("inf") if (rank(), step) == (1, 2) else loss)
        engine.step()
        applied.append(consensus_of(engine).step_applied)
    counted = {"clock": consensus_of(engine).clock, "rounds": consensus_of(engine).rounds}
    return engine, {"applied": applied, **counted}


def trainable(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """The parameters that an optimizer trains, each once."""
    held = {id(p): p for group in optimizer.param_groups for p in group["params"]}
    return [p for p in held.values() if p.requires_grad]


def masters(engine: Any, numel: int | None = None) -> list[float]:
    """The fp32 weights, without the padding of ZeRO."""
    flat = torch.cat([p.detach().flatten() for p in trainable(consensus_of(engine))])
    return flat[: weights(engine).numel() if numel is None else numel].tolist()


def weights(engine: Any) -> Tensor:
    """The weights that the model computes with."""
    if any(getattr(p, "ds_active_sub_modules", None) for p in engine.module.parameters()):
        engine.empty_partition_cache()  # DeepSpeed 0.19.0 holds the first layer until the update
    with deepspeed.zero.GatheredParameters(list(engine.module.parameters())):
        return torch.cat([p.detach().flatten().clone() for p in engine.module.parameters()])


def rounded(engine: Any) -> bool:
    """Whether the model computes with its masters, rounded."""
    now = weights(engine)
    return torch.equal(now, torch.tensor(masters(engine)).to(now.dtype))


def error(function: Callable[[], Any]) -> list[str]:
    try:
        function()
    except Exception as caught:
        return [type(caught).__name__, str(caught)]
    return ["none", ""]
