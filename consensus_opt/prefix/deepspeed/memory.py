"""Chooses workers whose ZeRO shards fit into memory, and says what that does to each rank.

The estimate covers one engine's weights, gradients and optimizer, the method's buffers and the
common model, but no activations. It has to fit the smallest GPU. An offloaded optimizer, or a job
on CPUs, has to fit the main memory that the ranks of a node share. If only a worker of all ranks
fits, the job trains as without the prefix.
"""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch.distributed as dist

from consensus_opt.backends.memory import main_memory
from consensus_opt.backends.stores import machine
from consensus_opt.engines.deepspeed import config as configuration
from consensus_opt.engines.deepspeed.block import at
from consensus_opt.engines.deepspeed.library import all_gather, import_deepspeed
from consensus_opt.engines.deepspeed.needs import needs_of
from consensus_opt.methods import Method
from consensus_opt.prefix.local_steps.supervisor import has_common_model
from consensus_opt.prefix.options import Options
from consensus_opt.rounds.latest_mean import computes_mean
from consensus_opt.worker.log.wording import size_of

_FP32_BYTES = 4
_PLACES = ("per GPU", "of main memory per rank")


class Memory(NamedTuple):
    """Bytes for one rank on its GPU, and in its node's main memory."""

    gpu: float
    host: float

    def fits(self, room: Memory) -> bool:
        return self.gpu <= room.gpu and self.host <= room.host


@dataclass(frozen=True)
class TrainingState:
    """The size of an engine's state in bytes, before ZeRO shards it.

    Attributes:
        stage: ZeRO's stage, from 1 to 3.
        weights: All weights, including the frozen ones.
        trained: The weights that are not frozen.
        masters: The trained weights in fp32.
        moments: The size of the optimizer's state, in multiples of ``masters``.
        is_offloaded: Whether the optimizer is in main memory, and the method's buffers with it.
    """

    stage: int
    weights: int
    trained: int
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
            trained=trained * width,
            gradients=trained * gradient_width,
            masters=trained * _FP32_BYTES,
            moments=_moments(optimizer, config),
            is_offloaded=configuration.offloads_optimizer(config),
        )

    def with_common_model(self) -> TrainingState:
        """Return this state plus the own and the common values of each trained weight."""
        return replace(self, weights=self.weights + 2 * self.trained)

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


def _smallest_room() -> Memory:
    """Return the least memory that any rank has; collective. A node's ranks share its memory."""
    accelerator = import_deepspeed().get_accelerator()
    machines = all_gather(machine())
    has_gpu = accelerator.device_name() != "cpu"
    gpu = int(accelerator.total_memory(accelerator.current_device())) if has_gpu else 0
    rooms = all_gather(Memory(gpu, host=main_memory().total / machines.count(machine())), Memory)
    return Memory(gpu=min(room.gpu for room in rooms), host=min(room.host for room in rooms))


def _size(parameter: Any) -> int:
    """Return the number of elements, also after ``zero.Init`` has sharded the parameter."""
    return int(getattr(parameter, "ds_numel", parameter.numel()))


def _moments(optimizer: Any, config: Mapping[str, Any]) -> float:
    """Return how many fp32 values of state the optimizer keeps for each weight.

    A function that creates the optimizer is assumed to return Adam.
    """
    if optimizer is None:
        name = str(at(config, "optimizer.type")).lower()
        settings = at(config, "optimizer.params") or {}
    else:
        name = "adam" if callable(optimizer) else type(optimizer).__name__.lower()
        settings = getattr(optimizer, "defaults", {})
    if "sgd" in name:
        return 1 if settings.get("momentum") else 0
    tensors = 2 if any(word in name for word in ("adam", "lamb", "adadelta")) else 1
    tensors += bool(settings.get("amsgrad"))
    is_8_bit = "8bit" in name or getattr(getattr(optimizer, "args", None), "optim_bits", 32) == 8
    return tensors / 4 if is_8_bit else tensors


class Workers(NamedTuple):
    """The number of ranks in each worker, and the sentences for the start line."""

    size: int
    note: str = ""


def choose_workers(
    options: Options, arguments: dict[str, Any], config: dict[str, Any], size: int
) -> Workers:
    """Enlarge the default workers until they hold the model, or raise ValueError; collective."""
    world = dist.get_world_size()
    is_given = options.replica_size is not None
    if not is_given:
        size = math.lcm(size, configuration.expert_ranks(arguments["model"]))
        if size >= world:
            raise ValueError(
                f"a worker holds all experts, which takes all {world} ranks; use a smaller ep_size"
            )
    if size == world or not configuration.zero_stage(config):
        return Workers(size)
    _select_device(arguments)
    own = TrainingState.of(arguments["model"], arguments.get("optimizer"), config)
    states = all_gather(own, TrainingState)
    room = _smallest_room()
    return choose(states[0], room, options.method, world, size, is_given)


def _select_device(arguments: Mapping[str, Any]) -> None:
    """Select the GPU that the engine will take, so that collective calls can precede it."""
    index = getattr(arguments.get("args"), "device_rank", None)
    if index is None:
        index = int(os.environ.get("LOCAL_RANK", os.environ.get("OMPI_COMM_WORLD_LOCAL_RANK", -1)))
    if index >= 0:
        import_deepspeed().get_accelerator().set_device(index)


def choose(
    state: TrainingState, room: Memory, method: Method, world: int, size: int, is_given: bool
) -> Workers:
    """Choose the number of ranks in a worker, and describe the memory that a rank then needs.

    Keep ``size`` if the state fits or the user has given that size. Otherwise take its smallest
    multiple that fits.

    Raises:
        ValueError: If the state fits with no size that leaves at least two workers.
    """
    has_gpu = room.gpu > 0
    sizes = [candidate for candidate in range(size, world, size) if world % candidate == 0]
    copies = needs_of(method).copies
    is_common = has_common_model(method) and not method.keeps_workers_identical
    ours = state.with_common_model() if is_common else state
    means = int(is_common and computes_mean(method))
    needs = {n: ours.per_rank(n, copies(world // n) + means, has_gpu) for n in sizes}
    fitting = [candidate for candidate in sizes if needs[candidate].fits(room)]
    plain = state.per_rank(world, 0, has_gpu)
    available = _text(room if plain.host else room._replace(host=0))
    if not fitting and not is_given:
        raise ValueError(
            f"even the largest workers would need {_text(needs[sizes[-1]])} for the training "
            f"state, and there is {available}, so ZeRO keeps sharding over all {world} ranks, with "
            f"{_text(plain)}; to try it regardless, write --replica-size {sizes[-1]}"
        )
    chosen = size if is_given else fitting[0]
    note = (
        f"ZeRO shards over {chosen} instead of {world} ranks, so the training state goes "
        f"{_change(plain, needs[chosen])}, without activations. There is {available}"
    )
    if chosen != size:
        note += f", which is too little for workers of fewer than {chosen} ranks"
    elif chosen not in fitting:
        note += ", which is too little"
    return Workers(chosen, f"{note}. A larger --replica-size needs less.")


def _text(memory: Memory) -> str:
    parts = zip(memory, _PLACES, strict=True)
    return " and ".join(f"{size_of(size)} {place}" for size, place in parts if size)


def _change(before: Memory, after: Memory) -> str:
    parts = zip(before, after, _PLACES, strict=True)
    return " and ".join(
        f"from about {size_of(old)} to {size_of(new)} {place}" for old, new, place in parts if new
    )
