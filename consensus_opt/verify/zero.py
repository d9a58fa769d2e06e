"""Trains the model as a script does under DeepSpeed; all calls are collective."""

import os
from contextlib import nullcontext
from typing import Any

import torch

from consensus_opt.backends.launcher import local_rank
from consensus_opt.engines.deepspeed import library
from consensus_opt.engines.deepspeed.start import consensus_of
from consensus_opt.verify.engines import Shard, Trained, close
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import PASSES, Model, Task
from consensus_opt.verify.prefix import as_under_run

SMALL_BUFFER = 1 << 16
"""A small ``reduce_bucket_size``, because DeepSpeed's default allocates gigabytes.

With quantized gradients it is not needed, because the adapter chooses the size.
"""


def start(job: VerifyJob) -> str:
    """Connect DeepSpeed, or say why it cannot train here. On a CPU it may compile an extension."""
    try:
        library.check_version()
    except ImportError as error:
        return str(error)
    deepspeed = library.import_deepspeed()
    accelerator = deepspeed.get_accelerator().device_name()
    if accelerator != job.device.type:
        return f"DeepSpeed uses {accelerator}, and this job {job.device.type}"
    if not deepspeed.get_accelerator().is_bf16_supported():
        return "DeepSpeed has no bf16 on this device"
    deepspeed.utils.logger.setLevel("ERROR")
    # DeepSpeed selects the GPU by this variable, which MPI's launchers do not set.
    os.environ["LOCAL_RANK"] = str(job.device.index if accelerator == "cuda" else local_rank())
    library.init_distributed({})
    return ""


def train(
    job: VerifyJob, task: Task, stage: int, is_unedited: bool = False, **zero: int
) -> Trained:
    """Train at a stage of ZeRO, with a ``"consensus"`` block or under ``consensus-opt run``."""
    model = Model(task, job)
    inner = task.inner(model.parameters())
    config = config_for(task, stage, **zero)
    if not is_unedited:
        config["consensus"] = {"method": task.method, "replica_size": job.replica_size}
    with as_under_run(job, task) if is_unedited else nullcontext():
        deepspeed = library.import_deepspeed()
        engine, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)
    for step in range(task.steps):
        for number in range(PASSES):
            engine.backward(PASSES * engine(step, number))  # DeepSpeed divides by that number
            engine.step()
    engine.eval()
    with torch.no_grad():
        engine(task.steps, 0)

    history = model.history()
    shards = [_shard(job, p, stage) for p in model.parameters()] if stage else None
    optimizer = consensus_of(engine)
    optimizer.synchronize()
    close(job, optimizer)
    engine.destroy()
    return Trained(history, shards, has_master_weights=True)


def config_for(task: Task, stage: int, **zero: int) -> dict[str, Any]:
    """Return DeepSpeed's configuration, without a ``"consensus"`` block."""
    is_bf16 = task.dtype == torch.bfloat16
    return {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": PASSES,
        "gradient_clipping": 0.0,
        "bf16": {"enabled": is_bf16},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": stage,
            "overlap_comm": stage > 1 or is_bf16,  # without it, we drive stage 1's reduction
            "stage3_param_persistence_threshold": 1000,
            **zero,
        },
    }


def _shard(job: VerifyJob, parameter: Any, stage: int) -> Shard:
    """Return this rank's shard of a parameter, according to DeepSpeed and not to our adapter."""
    if stage == 3:
        padded = parameter.ds_tensor.ds_numel
        first = job.rank % job.replica_size * padded
        return Shard(first, max(0, min(padded, parameter.ds_numel - first)), parameter.ds_shape)
    if parameter._hp_mapping is None:
        return Shard(0, 0, parameter.shape)
    fragment = parameter._hp_mapping.lp_fragment_address
    return Shard(int(fragment.start), int(fragment.numel), parameter.shape)
