"""The configuration of one worker's DeepSpeed engine, and what cannot be combined with consensus.

Nothing here needs DeepSpeed.
"""

import math
import os
import re
import sys
from collections.abc import Mapping
from typing import Any
from warnings import warn

import torch
from torch import nn

from consensus_opt.advice import advice
from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.engines.deepspeed.block import BLOCK, OFF, at
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.split_models import how_split

LOCAL_SIZES = ("LOCAL_WORLD_SIZE", "LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE")
"""The variables from which the default replica size is read.

Reading the variables of more launchers would change the size of running trainings, whose ZeRO
checkpoints depend on it. A replica size of ``"node"`` reads those of all launchers.
"""

ELEMENTWISE = ("SGD", "Adam", "AdamW", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta")
"""Optimizers of torch that update ZeRO's flat shards as they would the original tensors."""

_FP32 = ("fp32", "float32", "float", "torch.float32", torch.float32)
_COMPRESSED = re.compile("one.?bit|1.?bit|zero.?one", re.IGNORECASE)

_ONE_MODEL = "a worker's model is sharded by ZeRO alone, over the worker's ranks"
_SPLIT = f"it splits a model over several ranks, and here {_ONE_MODEL}; leave it out"
_OFFLOAD = (
    'only the whole optimizer can be offloaded, and only to the CPU; write "offload_optimizer": '
    '{"device": "cpu"} alone'
)

_OPTIMIZER_OFFLOADS = ("offload_optimizer", "cpu_offload")
_OFFLOADS = (*_OPTIMIZER_OFFLOADS, "offload_param", "cpu_offload_param", "zenflow", "reflow")

_REFUSED = {
    "tensor_parallel.autotp_size": _SPLIT,
    "sequence_parallel_size": _SPLIT,
    "expert_parallel": _SPLIT,
    "zero_optimization.zero_hpz_partition_size": _SPLIT,
    "zero_optimization.zero_quantized_gradients": (
        "it reduces gradients over all ranks, and here the method decides what is sent between "
        "workers; leave it out"
    ),
    "zero_optimization.offload_optimizer.super_offload": _OFFLOAD,
    "zero_optimization.zenflow": _OFFLOAD,
    "zero_optimization.reflow": _OFFLOAD,
    "zero_optimization.offload_param": _OFFLOAD,
    "zero_optimization.cpu_offload_param": _OFFLOAD,
}


def engine_config(config: Mapping[str, Any], workers: int, optimizer: object) -> dict[str, Any]:
    """Return the configuration of one worker's engine; raise ``ValueError`` if it cannot work.

    It has no ``"consensus"`` block, and ``"train_batch_size"`` is divided by the number of workers.
    ``"zero_allow_untested_optimizer"`` is set for the elementwise optimizers of torch.optim. The
    throughput timer does not synchronize the device, which would wait for the round in flight.
    """
    _refuse(config)
    engine = {key: value for key, value in config.items() if key != BLOCK}
    batch = engine.get("train_batch_size")
    if isinstance(batch, int | float):
        if batch % workers:
            raise ValueError(
                f"'train_batch_size' is {batch}, the batch of all {workers} workers, which cannot "
                f"divide it equally; write a multiple of {workers}, or leave it out and write "
                "'train_micro_batch_size_per_gpu'"
            )
        engine["train_batch_size"] = batch // workers
    name = at(config, "optimizer.type") if optimizer is None else type(optimizer).__name__
    if name in ELEMENTWISE:
        engine.setdefault("zero_allow_untested_optimizer", True)
    throughput = {"synchronized": False, **(at(config, "timers.throughput") or {})}
    return engine | {"timers": {**(config.get("timers") or {}), "throughput": throughput}}


def zero_settings(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return ``"zero_optimization"`` as a mapping; DeepSpeed also takes true, for stage 1."""
    zero = config.get("zero_optimization")
    if zero is True:
        return {"stage": 1, "allgather_bucket_size": config.get("allgather_size", 500_000_000)}
    return zero if isinstance(zero, Mapping) else {}


def zero_stage(config: Mapping[str, Any]) -> int:
    """Return ZeRO's stage, which is 0 without ZeRO."""
    return int(zero_settings(config).get("stage") or 0)


def has_16_bit_weights(config: Mapping[str, Any]) -> bool:
    """Return whether the engine casts the model to fp16 or bf16."""
    return any(_is_on(at(config, f"{key}.enabled")) for key in ("fp16", "bf16", "bfloat16"))


def has_fp32_gradients(config: Mapping[str, Any]) -> bool:
    """Return whether gradients accumulate in fp32, whatever the dtype of the weights."""
    return at(config, "data_types.grad_accum_dtype") in _FP32


def offloads_optimizer(config: Mapping[str, Any]) -> bool:
    """Return whether ZeRO keeps the master weights and the optimizer's state off the GPU."""
    return any(_is_on(at(config, f"zero_optimization.{key}")) for key in _OPTIMIZER_OFFLOADS)


def replica_size(config: Mapping[str, Any], given: Any, world: int, experts: int = 1) -> int:
    """Return the number of consecutive ranks that hold a worker's model.

    The default is the ranks of a node with ZeRO on several nodes, and otherwise 1: a single node
    would else be a single worker. A worker has all experts, so its size is a multiple of
    ``experts``, the number of ranks over which they are spread.
    """
    local = next((int(os.environ[name]) for name in LOCAL_SIZES if name in os.environ), 1)
    sharded = int(at(config, "zero_optimization.stage") or 0) > 0
    default = math.lcm(experts, local if sharded and local < world else 1)
    size = ranks_per_worker(default if given is None else given, world, '"replica_size": {}')
    if size % experts:
        setting = advice(f'"replica_size": {experts}', f"--replica-size {experts}")
        raise ValueError(
            f"'replica_size' is {size}, and the experts span {experts} ranks (ep_size), which have "
            f"to be in one worker; write {setting} or a multiple of it"
        )
    if experts == world > 1:
        warn(
            f"the model's experts span all {world} ranks (ep_size), so the job is one worker and "
            "trains as without consensus; for several workers pass a smaller ep_size",
            stacklevel=5,
        )
    return size


def expert_sizes(model: nn.Module) -> list[int]:
    """Return each ``ep_size`` that the MoE layers of a model have."""
    layers: list[Any] = [module for module in model.modules() if hasattr(module, "deepspeed_moe")]
    return sorted({layer.ep_size for layer in layers})


def expert_ranks(model: nn.Module) -> int:
    """Return the smallest number of ranks that hold all experts of a model."""
    return math.lcm(*expert_sizes(model))


def check_model(model: Any, mpu: Any, mesh_param: Any) -> None:
    """Raise ``ValueError`` for a model that is split by other means than ZeRO."""
    if not isinstance(model, nn.Module):
        raise ValueError(f"model is {model!r}, and has to be a torch.nn.Module: write model=model")
    if mpu is not None or mesh_param is not None:
        raise ValueError(
            f"mpu and mesh_param say which ranks share a model, and here {_ONE_MODEL}, for which "
            "initialize creates the mpu"
            + advice(f"; leave them out, and write the size in the {BLOCK!r} block")
        )
    if any(kind.__name__ == "PipelineModule" for kind in type(model).__mro__):
        raise ValueError(
            f"model is a PipelineModule, whose stages are on several ranks, and here {_ONE_MODEL}"
            + advice("; write torch.nn.Sequential(*layers), and save memory with ZeRO stage 3")
        )
    if sign := how_split(model.parameters()):
        raise ValueError(
            f"{sign}, and here {_ONE_MODEL}"
            + advice("; give each rank the whole model, and save memory with ZeRO stage 3")
        )
    # tp_model_init() only records its arguments, which every later initialize() applies.
    recorder = sys.modules.get("deepspeed.runtime.tensor_parallel.init_utils")
    recorded = getattr(recorder, "_TP_MODEL_INIT_ARGS", None)
    if recorded and (recorded["tp_size"] > 1 or recorded["tp_group"] is not None):
        raise _not_combined("deepspeed.tp_model_init()", _SPLIT)


def check_optimizer(optimizer: Any, lr_scheduler: Any, config: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` for a wrapped optimizer, or a scheduler of another optimizer."""
    if isinstance(optimizer, ConsensusOptimizer):
        raise ValueError(
            "optimizer is a ConsensusOptimizer, which initialize creates itself from the "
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


def check_quantized(config: Mapping[str, Any], model: nn.Module, method: Method) -> None:
    """Raise ``ValueError`` for offloading and MoE layers, which ``quantized_gradients()`` refuses.

    Call it before :func:`engine_config`, whose errors recommend offloading the optimizer alone.
    ``low_rank_gradients()`` and ``auto()`` accept that kind of offloading.
    """
    zero = zero_settings(config)
    offloads = [key for key in _OFFLOADS if _is_used(zero, key)]
    if offloads and not method.may_send_factors:
        given = " and ".join(map(repr, offloads))
        alone = ' with "offload_optimizer": {"device": "cpu"} alone'
        raise _not_identical(method.name, given, "leave out all offloading", alone)
    if expert_sizes(model):
        raise _not_identical(method.name, "MoE layers", "use a dense model")


def check_exchange(config: Mapping[str, Any], model: nn.Module, name: str | None = None) -> None:
    """Raise ``ValueError`` for gradients that identical workers cannot exchange.

    ``name`` is the name of the method for the error message, if the caller knows it.
    """
    stage = zero_stage(config)
    tables = (
        module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)
    )
    has_muon = any(getattr(parameter, "use_muon", False) for parameter in model.parameters())
    is_bf16 = _is_on(config.get("bf16")) or _is_on(config.get("bfloat16"))
    if any(table.sparse for table in tables):
        raise _not_identical(name, "sparse gradients", "make the embeddings with sparse=False")
    if stage and (has_muon or str(at(config, "optimizer.type")).lower() == "muon"):
        given = "Muon under ZeRO, which orthogonalizes the gradients before the step"
        raise _not_identical(name, given, 'write "stage": 0')
    if stage == 1 and is_bf16 and has_fp32_gradients(config):
        given = "'grad_accum_dtype' fp32 in bf16 at stage 1, where gradients are not sharded"
        raise _not_identical(name, given, 'write "stage": 2')


def _not_identical(
    name: str | None, given: str, instead: str, with_streaming: str = ""
) -> ValueError:
    method = "a method with identical workers" if name is None else _method(name)
    return ValueError(
        f"{method} cannot be combined with {given}; {instead}, or write "
        f"{_method('controlled_streaming')}{with_streaming}"
    )


def _method(name: str) -> str:
    return advice(f'"method": "{name}"', f"--method {name}")


def _not_combined(given: str, reason: str) -> ValueError:
    ours = advice(repr(BLOCK), "the prefix")
    return ValueError(f"{given} cannot be combined with {ours}: {reason}")


def _is_used(config: Mapping[str, Any], path: str) -> bool:
    """Tell whether a feature is on, as it also is with ``"zenflow": {}`` or ``"reflow": {}``."""
    value = at(config, path)
    return _is_on(value) or (path.endswith("flow") and value == {})


def _refuse(config: Mapping[str, Any]) -> None:
    for path, reason in _REFUSED.items():
        splits_nothing = path.endswith("_size") and str(at(config, path)) == "1"
        if _is_used(config, path) and not splits_nothing:
            raise _not_combined(repr(path), reason)
    offload = at(config, "zero_optimization.offload_optimizer")
    is_partial = at(offload, "ratio") is not None and float(offload["ratio"]) < 1
    if _is_on(offload) and (at(offload, "device") == "nvme" or is_partial):
        raise _not_combined("'zero_optimization.offload_optimizer'", _OFFLOAD)
    kind = str(at(config, "optimizer.type"))
    if _COMPRESSED.search(kind):
        raise ValueError(
            f"the optimizer {kind!r} compresses an all-reduce of gradients, and here the method "
            'decides what is sent between workers; write "optimizer": {"type": "AdamW", ...}'
        )


def _is_on(value: Any) -> bool:
    if isinstance(value, Mapping):
        value = value.get("enabled", value.get("device", bool(value)))
    return str(value).lower() not in ("none", *OFF)
