"""The configuration of one worker's DeepSpeed engine, and what cannot be combined with consensus.

Nothing here needs DeepSpeed.
"""

from __future__ import annotations

import math
import os
import re
import warnings
from collections.abc import Mapping
from typing import Any

from torch import nn

from consensus_opt.errors import integer
from consensus_opt.integrations.autopatch.block import BLOCK, SWITCHES, at
from consensus_opt.optimizer import ConsensusOptimizer

LOCAL_SIZES = ("LOCAL_WORLD_SIZE", "LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE")
"""Variables in which launchers tell how many ranks a machine has."""

ELEMENTWISE = ("SGD", "Adam", "AdamW", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta")
"""Optimizers of torch that do the same to a tensor as to ZeRO's flat pieces of it."""

_COMPRESSED = re.compile("one.?bit|1.?bit|zero.?one", re.IGNORECASE)

_ONE_MODEL = "a worker's model lies on 'replica_size' ranks, as ZeRO splits it"
_SPLIT = f"it splits a model over several ranks, and here {_ONE_MODEL}; leave it out"
_OFFLOAD = (
    "it keeps the master weights where rounds do not reach them; leave it out, and save memory "
    "with ZeRO stages 1 to 3"
)

_REFUSED = {
    "tensor_parallel.autotp_size": _SPLIT,
    "sequence_parallel_size": _SPLIT,
    "expert_parallel": _SPLIT,
    "zero_optimization.zero_hpz_partition_size": _SPLIT,
    "zero_optimization.zero_quantized_gradients": (
        "it reduces gradients over all ranks, and workers keep theirs; leave it out, and write "
        '"compress": "int8" in the block'
    ),
    "zero_optimization.offload_optimizer": _OFFLOAD,
    "zero_optimization.offload_param": _OFFLOAD,
    "zero_optimization.cpu_offload": _OFFLOAD,
    "zero_optimization.cpu_offload_param": _OFFLOAD,
}


def engine_config(config: Mapping[str, Any], workers: int, optimizer: object) -> dict[str, Any]:
    """Return the configuration of one worker's engine.

    It has no ``"consensus"`` block, and of ``"train_batch_size"``, in DeepSpeed the batch of all
    workers, it has this worker's part. ``"zero_allow_untested_optimizer"`` is set for the
    optimizers of torch.optim that work elementwise; for others DeepSpeed asks for it.

    Raises:
        ValueError: If something is configured that cannot work here; says why, and what to write.
    """
    _refuse(config)
    engine = {key: value for key, value in config.items() if key != BLOCK}
    batch = engine.get("train_batch_size")
    if isinstance(batch, int | float):
        if batch % workers:
            raise ValueError(
                f"'train_batch_size' is {batch}, the batch of all {workers} workers, which cannot "
                f"share it equally; write a multiple of {workers}, or leave it out and write "
                "'train_micro_batch_size_per_gpu'"
            )
        engine["train_batch_size"] = batch // workers
    name = at(config, "optimizer.type") if optimizer is None else type(optimizer).__name__
    if name in ELEMENTWISE:
        engine.setdefault("zero_allow_untested_optimizer", True)
    return engine


def replica_size(config: Mapping[str, Any], given: Any, world: int, experts: int = 1) -> int:
    """Return the number of ranks on which a worker's model lies.

    By default that is a machine's ranks with ZeRO on several machines, and else one: the workers of
    a single machine would otherwise be one worker. The ranks of a replica follow each other.
    A replica has all experts, so its size is a multiple of ``experts``, the ranks that they lie on.

    Raises:
        TypeError: If the size is no integer.
        ValueError: If the ranks cannot be shared out so.
    """
    sizes = [int(os.environ[name]) for name in LOCAL_SIZES if name in os.environ]
    local = sizes[0] if sizes else 1
    sharded = int(at(config, "zero_optimization.stage") or 0) > 0
    usual = math.lcm(experts, local if sharded and local < world else 1)
    two_workers = max((n for n in range(1, world // 2 + 1) if world % n == 0), default=1)
    example = f'"{BLOCK}": {{"replica_size": {two_workers}, ...}}'
    size = usual if given is None else integer(given, "'replica_size'", example)
    if world % size:
        raise ValueError(
            f"'replica_size' is {size}{' (the ranks of this machine)' if given is None else ''}, "
            f"and there are {world} ranks, which cannot be shared out so; it must divide their "
            f"number; write {example}"
        )
    _check_experts(experts, size, world)
    return size


def expert_sizes(model: nn.Module) -> list[int]:
    """Return each ``ep_size`` that the MoE layers of a model have."""
    layers: list[Any] = [each for each in model.modules() if hasattr(each, "deepspeed_moe")]
    return sorted({layer.ep_size for layer in layers})


def expert_ranks(model: nn.Module) -> int:
    """Return the smallest number of ranks that hold all experts of a model."""
    return math.lcm(*expert_sizes(model))


def _check_experts(experts: int, size: int, world: int) -> None:
    if size % experts:
        raise ValueError(
            f"'replica_size' is {size}, and the model's experts lie on {experts} ranks (ep_size), "
            f'which have to be in one worker; write "replica_size": {experts} or a multiple of it'
        )
    if experts == world > 1:
        warnings.warn(
            f"the model's experts lie on all {world} ranks (ep_size), so the job is one worker and "
            "trains as without consensus; for several workers write a smaller ep_size",
            stacklevel=6,
        )


def check_model(model: Any, mpu: Any, mesh_param: Any) -> None:
    """Raise ``ValueError`` for a model that lies on several ranks."""
    if not isinstance(model, nn.Module):
        raise ValueError(f"model is {model!r}, and has to be a torch.nn.Module: write model=model")
    if mpu is not None or mesh_param is not None:
        raise ValueError(
            f"mpu and mesh_param say which ranks share a model, and here {_ONE_MODEL}, for which "
            f"initialize makes the mpu; leave them out, and write the size in the {BLOCK!r} block"
        )
    if any(kind.__name__ == "PipelineModule" for kind in type(model).__mro__):
        raise ValueError(
            f"model is a PipelineModule, whose stages lie on several ranks, and here {_ONE_MODEL}; "
            "write torch.nn.Sequential(*layers), and save memory with ZeRO stage 3"
        )


def check_optimizer(optimizer: Any, lr_scheduler: Any, config: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` for a lacking optimizer, or a scheduler of another one."""
    if optimizer is None and at(config, "optimizer.type") is None:
        raise ValueError(
            "there is no optimizer, neither as optimizer= nor in the configuration; write "
            'optimizer=torch.optim.AdamW(model.parameters()) or "optimizer": {"type": "AdamW", ...}'
        )
    if isinstance(optimizer, ConsensusOptimizer):
        raise ValueError(
            "optimizer is a ConsensusOptimizer, which initialize makes itself from the "
            f"{BLOCK!r} block; pass the optimizer inside it: optimizer=optimizer.inner"
        )
    of = getattr(lr_scheduler, "optimizer", None)
    if of is not None and of is not optimizer:
        raise ValueError(
            f"lr_scheduler is made for a {type(of).__name__} that is not the engine's optimizer, "
            f"which {'the configuration names' if optimizer is None else 'optimizer= gives'}; pass "
            "a callable that makes it, lr_scheduler=lambda optimizer: StepLR(optimizer, 30), or "
            'name it in the configuration, "scheduler": {"type": "WarmupLR", ...}'
        )


def _refuse(config: Mapping[str, Any]) -> None:
    for path, reason in _REFUSED.items():
        splits_nothing = path.endswith("_size") and str(at(config, path)) == "1"
        if _is_on(at(config, path)) and not splits_nothing:
            raise ValueError(f"{path!r} cannot be combined with {BLOCK!r}: {reason}")
    kind = str(at(config, "optimizer.type"))
    if _COMPRESSED.search(kind):
        raise ValueError(
            f"the optimizer {kind!r} compresses an all-reduce of gradients, and workers that "
            'average parameters make none; write "optimizer": {"type": "AdamW", ...}'
        )


def _is_on(value: Any) -> bool:
    if isinstance(value, Mapping):
        value = value.get("enabled", value.get("device", bool(value)))
    text = str(value).lower()
    return text != "none" and SWITCHES.get(text, True)
