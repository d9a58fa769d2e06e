"""Estimates the training state that ZeRO and a method keep for each rank, and the room for it.

Activations and temporary buffers are left out, so a job whose estimate is too large cannot run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from consensus_opt.backends.main_memory import main_memory
from consensus_opt.backends.stores import machine
from consensus_opt.integrations.autopatch.block import at
from consensus_opt.integrations.deepspeed import config as configuration
from consensus_opt.integrations.deepspeed.library import all_gather, import_deepspeed
from consensus_opt.methods import Method

_FP32_BYTES = 4


class Memory(NamedTuple):
    """Bytes for one rank on its GPU, and in its node's main memory."""

    gpu: float
    host: float

    def fits(self, room: Memory) -> bool:
        """Return whether neither part is larger than the room for it."""
        return self.gpu <= room.gpu and self.host <= room.host


@dataclass(frozen=True)
class TrainingState:
    """The size of an engine's state before ZeRO shards it.

    Attributes:
        stage: ZeRO's stage, from 1 to 3.
        weights: The bytes of all weights, including the frozen ones.
        gradients: The bytes of the gradients.
        masters: The bytes of the trained weights in fp32.
        moments: The size of the optimizer's state, in multiples of ``masters``.
        is_offloaded: Whether the optimizer is in main memory, and the method's buffers with it.
    """

    stage: int
    weights: int
    gradients: int
    masters: int
    moments: float
    is_offloaded: bool

    @classmethod
    def of(cls, model: Any, optimizer: Any, config: Mapping[str, Any]) -> TrainingState:
        """Count what ``deepspeed.initialize`` will allocate for these arguments."""
        width = 2 if configuration.has_16_bit_weights(config) else _FP32_BYTES
        gradient_width = _FP32_BYTES if configuration.has_fp32_gradients(config) else width
        groups = getattr(optimizer, "param_groups", None) or [{"params": model.parameters()}]
        trained = sum(_size(p) for group in groups for p in group["params"] if p.requires_grad)
        return cls(
            stage=configuration.zero_stage(config),
            weights=sum(_size(p) * min(width, p.element_size()) for p in model.parameters()),
            gradients=trained * gradient_width,
            masters=trained * _FP32_BYTES,
            moments=_moments(optimizer, config),
            is_offloaded=configuration.offloads_optimizer(config),
        )

    def per_rank(self, shards: int, method_copies: float, has_gpu: bool) -> Memory:
        """Return what a rank holds if ZeRO shards over this many ranks."""
        weights = self.weights / (shards if self.stage == 3 else 1)
        gradients = self.gradients / (shards if self.stage >= 2 else 1)
        optimizer = self.masters * (1 + self.moments + method_copies) / shards
        if self.is_offloaded:  # the shard of the gradients is offloaded too, in fp32
            on_gpu = weights + (gradients if self.stage == 1 else 0)
            memory = Memory(gpu=on_gpu, host=optimizer + self.masters / shards)
        else:
            memory = Memory(gpu=weights + gradients + optimizer, host=0)
        return memory if has_gpu else Memory(gpu=0, host=memory.gpu + memory.host)


def method_copies(method: Method, workers: int) -> float:
    """Return how many fp32 copies of the model a method keeps; docs/results.md measures them."""
    if method.keeps_workers_identical:
        return 1 + 1 / workers if workers > 2 else 1
    copies = len(method.keeps) + (method.outer is not None)
    if method.compress not in (None, "1bit", "low_rank"):
        return copies + 3
    if method.adds_differences:
        return copies + (1 if method.topology is None else 2)
    return copies + (2 if method.overlap or method.delay else 0)


def smallest_room() -> Memory:
    """Return the least memory that any rank has; collective. A node's ranks share its memory."""
    accelerator = import_deepspeed().get_accelerator()
    machines = all_gather(machine())
    gpu = 0 if accelerator.device_name() == "cpu" else _gpu_memory(accelerator)
    rooms = all_gather(Memory(gpu, host=main_memory().total / machines.count(machine())), Memory)
    return Memory(gpu=min(each.gpu for each in rooms), host=min(each.host for each in rooms))


def _gpu_memory(accelerator: Any) -> int:
    return int(accelerator.total_memory(accelerator.current_device()))


def _size(parameter: Any) -> int:
    """Return the number of elements, also after ``zero.Init`` has sharded the parameter."""
    return int(getattr(parameter, "ds_numel", parameter.numel()))


def _moments(optimizer: Any, config: Mapping[str, Any]) -> float:
    """Return the fp32 values of state for each weight. A factory is taken to return Adam."""
    if optimizer is None:
        name = str(at(config, "optimizer.type")).lower()
        settings = at(config, "optimizer.params") or {}
    else:
        name = "adam" if callable(optimizer) else type(optimizer).__name__.lower()
        settings = getattr(optimizer, "defaults", {})
    if "sgd" in name:
        return 1 if settings.get("momentum") else 0
    tensors = 2 if any(each in name for each in ("adam", "lamb", "adadelta")) else 1
    tensors += bool(settings.get("amsgrad"))
    is_8_bit = "8bit" in name or getattr(getattr(optimizer, "args", None), "optim_bits", 32) == 8
    return tensors / 4 if is_8_bit else tensors
