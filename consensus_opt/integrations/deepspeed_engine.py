"""What DeepSpeed's engine needs to be one worker among several.

An ``mpu`` keeps it to its own ranks, its master weights are found wherever a ZeRO stage has them,
its data are this worker's share, and its checkpoint goes to a folder of its own.
"""

from __future__ import annotations

import functools
import inspect
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DistributedSampler

from consensus_opt.integrations import process_groups, worker_checkpoints
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports import Transport
from consensus_opt.transports.hierarchical import HierarchicalTransport

_WAIT = 1800.0
"""Seconds that DeepSpeed's own calls wait for each other, torch's default."""


class Replica:
    """The ``mpu`` of one worker: its data-parallel group is the ranks that hold its replica.

    ZeRO shards the replica among them and never crosses it. DeepSpeed looks for the ``mpu`` in a
    variable of the process, where other engines would find it too: it is there only while calls of
    this engine run. Making one is a collective call.

    Args:
        size: Number of ranks of a replica; they follow each other.
    """

    def __init__(self, size: int) -> None:
        self._group, self._across = process_groups.of_replica(size, _WAIT)
        answers = {
            "data_parallel_group": self._group,
            "data_parallel_group_ranks": dist.get_process_group_ranks(self._group),
            "data_parallel_rank": dist.get_rank(self._group),
            "data_parallel_world_size": size,
            "model_parallel_group": self._group
            if size == 1
            else process_groups.make([dist.get_rank()], _WAIT)[0],
            "model_parallel_rank": 0,
            "model_parallel_world_size": 1,
        }
        for group in {self._group, self._across, answers["model_parallel_group"]}:
            weakref.finalize(self, process_groups.release, group, os.getpid()).atexit = False
        for name, answer in answers.items():  # what DeepSpeed asks an mpu for
            setattr(self, f"get_{name}", functools.partial(lambda each: each, answer))

    def transports(self, sharded: bool, timeout: float) -> tuple[Transport, Transport | None]:
        """Return the way to the other replicas, and to the other pieces of this one if sharded.

        A replica of which every rank holds all is a node whose ranks share the messages.
        """
        across = TorchTransport(self._across, timeout)
        if self._group.size() == 1:
            return across, None
        inside = TorchTransport(self._group, timeout)
        return (across, inside) if sharded else (HierarchicalTransport(inside, across), None)

    @contextmanager
    def in_charge(self) -> Iterator[None]:
        """Be the ``mpu`` of the process for a while."""
        from deepspeed.utils import groups

        with lent(groups, mpu=self):
            yield

    def keep(self, engine: Any, *names: str) -> None:
        """Be in charge whenever one of these methods of the engine runs."""
        for name in names:
            setattr(engine, name, self.in_charge()(getattr(engine, name)))


class Masters:
    """The engine as ConsensusOptimizer sees it: an optimizer over the master weights.

    Attributes:
        engine: The engine.
        lr: Learning rate of the last step that ended an accumulation of gradients, or of the one
            that is being taken; the engine's scheduler moves on in it.
        gradient_norm: Norm of that step's gradients before clipping, where it is wanted; infinite
            after an overflow.
    """

    def __init__(self, engine: Any, wants_norm: bool = False) -> None:
        self.engine = engine
        self.gradient_norm: float | None = None
        self._wants_norm = wants_norm
        self._step = engine.step
        self._beside: dict[str, Any] = {}  # one dict, for a scheduler writes to it and reads it
        self.lr = self.current_lr()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of the engine's optimizer; stage 3 keeps the masters beside them."""
        groups: list[dict[str, Any]] = self.engine.optimizer.param_groups
        if not self._is_stage_3():
            return groups
        masters = list(self.engine.optimizer.fp32_partitioned_groups_flat)
        self._beside.update(params=masters, lr=groups[0]["lr"])
        return [*groups, self._beside]

    @property
    def state(self) -> Any:
        return self.engine.optimizer.state

    @property
    def steps_next(self) -> bool:
        """Whether the next ``step()`` will end an accumulation of gradients."""
        managed = self.engine.managed_gradient_accumulation()
        return not managed or bool(self.engine.is_gradient_accumulation_boundary())

    def step(self, lr_kwargs: Any = None) -> None:
        """Take the engine's step, which may skip the update or only accumulate."""
        norm_of = self._norm_before() if self._wants_norm and self.steps_next else None
        self._step(lr_kwargs)
        self.gradient_norm = None if norm_of is None else norm_of()

    def zero_grad(self) -> None:
        """Do nothing: the engine clears gradients itself, where their accumulation ends."""

    def state_dict(self) -> dict[str, Any]:
        """Return nothing: the engine saves its optimizer itself."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load nothing."""

    @torch.no_grad()
    def clear_padding(self) -> None:
        """Set to zero what lies after the last value of a parameter on the last rank of stage 3.

        It is whatever was in memory, and would be in norms and distances.
        """
        optimizer = self.engine.optimizer
        if not self._is_stage_3():
            return
        rank = dist.get_rank(optimizer.dp_process_group)
        groups = zip(optimizer.fp16_groups, optimizer.fp32_partitioned_groups_flat, strict=True)
        for weights, flat in groups:
            end = 0
            for weight in weights:
                size = weight.ds_tensor.numel()
                held = min(size, max(0, weight.ds_numel - rank * size))
                flat[end + held : end + size].zero_()
                weight.ds_tensor.data.view(-1)[held:].zero_()
                end += size
            flat[end:].zero_()

    @torch.no_grad()
    def refresh(self) -> None:
        """Make the weights that the model computes with from the masters."""
        optimizer = self.engine.optimizer
        if self._is_stage_3():
            optimizer.checkpoint_event_prologue()  # releases what is gathered
            for piece in range(len(optimizer.fp16_groups)):
                optimizer._reassign_or_swap_out_partitioned_parameters(piece)
            optimizer.checkpoint_event_epilogue()  # gathers what always is, and waits for that
            if not optimizer.persistent_parameters and torch.cuda.is_available():
                torch.cuda.current_stream().synchronize()  # gathers in the next pass would not wait
        elif hasattr(optimizer, "update_lp_params"):
            optimizer.update_lp_params()
        elif hasattr(optimizer, "fp16_groups"):
            groups = zip(optimizer.fp16_groups, optimizer.param_groups, strict=True)
            for weights, group in groups:
                _copy(group["params"], weights)

    def _norm_before(self) -> Callable[[], float]:
        """Return what tells the norm of this step's gradients after the step.

        ZeRO and 16-bit optimizers compute it, but the one that keeps each weight's master by itself
        in fp16 does not take the scale out, which the step may change. A plain optimizer computes
        none, and its gradients are cleared in the step.
        """
        optimizer = self.engine.optimizer
        if not hasattr(optimizer, "_global_grad_norm"):
            gradients = [p.grad for p in self.engine.module.parameters() if p.grad is not None]
            norm = float(torch.nn.utils.get_total_norm(gradients))
            return lambda: norm
        scaled = type(optimizer).__name__ == "FP16_UnfusedOptimizer"
        scale = float(optimizer.loss_scale) if scaled else 1.0
        return lambda: float(optimizer._global_grad_norm) / scale

    def current_lr(self) -> float:
        return max(float(g.get("lr", 0.0)) for g in self.engine.optimizer.param_groups)

    def _is_stage_3(self) -> bool:
        return int(self.engine.zero_optimization_stage()) == 3


class DeepSpeedEngine(Engine):
    """The seam between rounds and an engine: they average its master weights."""

    def __init__(self, masters: Masters) -> None:
        super().__init__(masters)
        self._masters = masters

    def start_values(self) -> list[Tensor]:
        """Return the masters, and the weights that the model computes with."""
        weights = (getattr(weight, "ds_tensor", weight) for weight in self.weights())
        masters = super().start_values()
        known = {id(master) for master in masters}
        return [*masters, *(weight for weight in weights if id(weight) not in known)]

    def weights(self) -> list[Tensor]:
        return list(self._masters.engine.module.parameters())

    def lr(self) -> float:
        return self._masters.lr

    def gradient_norm(self) -> float | None:
        return self._masters.gradient_norm

    def begin_step(self) -> bool:
        """Take note of the learning rate, unless gradients only accumulate."""
        if self._masters.steps_next:
            self._masters.lr, self._masters.gradient_norm = self._masters.current_lr(), None
        return self._masters.steps_next and super().begin_step()

    def refresh(self) -> None:
        self._masters.refresh()


def scale_loss(engine: Any) -> None:
    """Scale the loss in fp16 at stage 0, which ``backward`` of DeepSpeed 0.19.8 forgets.

    Its optimizer divides the gradients by the scale all the same, and training stands still (pull
    request 8393 of DeepSpeed). The gradient of the loss is set, not multiplied: where ``backward``
    scales, nothing changes.
    """
    if not engine.fp16_enabled() or engine.zero_optimization():
        return
    backward = engine.backward

    @functools.wraps(backward)
    def scaled(loss: Tensor, retain_graph: bool = False, scale_wrt_gas: bool = True) -> Any:
        parts = engine.gradient_accumulation_steps() if scale_wrt_gas else 1
        scale = engine.optimizer.loss_scale / parts
        register: Any = loss.register_hook
        handle = register(lambda gradient: torch.full_like(gradient, scale))
        try:
            return backward(loss, retain_graph, scale_wrt_gas)
        finally:
            handle.remove()

    engine.backward = scaled


def share_data(engine: Any) -> None:
    """Let ``deepspeed_io`` give this rank its share; with this ``mpu`` it would be a replica's."""
    make = engine.deepspeed_io

    @functools.wraps(make)
    def deepspeed_io(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(make).bind(*args, **kwargs)
        if given.arguments.get("data_sampler") is None:
            given.arguments["data_sampler"] = DistributedSampler(
                given.arguments["dataset"],
                num_replicas=dist.get_world_size(),
                rank=dist.get_rank(),
                shuffle=given.arguments.get("route", "train") == "train",
            )
        return make(*given.args, **given.kwargs)

    engine.deepspeed_io = deepspeed_io


def keep_checkpoints(engine: Any, consensus: ConsensusOptimizer) -> None:
    """Let the engine save and load the state of consensus, in a folder for each worker."""
    engine.save_checkpoint = functools.partial(_save, engine, engine.save_checkpoint, consensus)
    engine.load_checkpoint = functools.partial(_load, engine.load_checkpoint, consensus)


def _save(
    engine: Any,
    save: Callable[..., Any],
    consensus: ConsensusOptimizer,
    save_dir: str,
    tag: Any = None,
    client_state: dict[str, Any] | None = None,
    save_latest: bool = True,
    exclude_frozen_parameters: bool = False,
) -> Any:
    """Save ``save_dir/replica_M/TAG``: workers differ between rounds, so each saves its own."""
    consensus.mean_model.check_absent("engine.save_checkpoint()")
    client_state = client_state or {}
    if KEY in client_state:
        raise ValueError(
            f"client_state has the key {KEY!r}, under which the state of consensus is saved; name "
            "it otherwise, for example 'my_consensus'"
        )
    rank, size = consensus.transport.rank, consensus.transport.size
    folder = worker_checkpoints.folder(save_dir, rank)
    tag = f"global_step{engine.global_steps}" if tag is None else str(tag)
    state = {**client_state, **consensus.state_dict()}
    done = save(str(folder), tag, state, save_latest, exclude_frozen_parameters)
    if save_latest:
        (folder / "latest").write_text(tag)
    if rank == 0:
        worker_checkpoints.note(save_dir, size, tag)
    return done


def _load(
    load: Callable[..., Any],
    consensus: ConsensusOptimizer,
    load_dir: str,
    tag: Any = None,
    *args: Any,
    **kwargs: Any,
) -> tuple[Any, Any]:
    """Load what this worker saved; where fewer workers did, worker m loads number m modulo them.

    What DeepSpeed saved without consensus is loaded too, the same on all workers.
    """
    consensus.mean_model.check_absent("engine.load_checkpoint()")
    latest = Path(worker_checkpoints.folder(load_dir, 0), "latest")
    if tag is None and latest.is_file():
        tag = latest.read_text().strip()
    saved = worker_checkpoints.saved(load_dir, str(tag))
    own = (
        worker_checkpoints.folder(load_dir, consensus.transport.rank % saved) if saved else load_dir
    )
    path, client_state = load(str(own), tag, *args, **kwargs)
    given = inspect.signature(load).bind(load_dir, tag, *args, **kwargs).arguments
    if path is not None and not given.get("load_module_only", False):
        consensus.load_state_dict({KEY: client_state.pop(KEY)} if KEY in client_state else {})
    return path, client_state


def _copy(masters: list[Tensor], weights: list[Tensor]) -> None:
    """Copy masters, one for each weight or one flat tensor for all, to the weights."""
    if len(masters) < len(weights):
        masters = list(torch.split(masters[0], [weight.numel() for weight in weights]))
    for master, weight in zip(masters, weights, strict=True):
        weight.copy_(master.view(weight.shape))


@contextmanager
def lent(target: Any, **attributes: Any) -> Iterator[None]:
    """Set those of the attributes that the target has, for a while."""
    before = {name: getattr(target, name) for name in attributes if hasattr(target, name)}
    for name in before:
        setattr(target, name, attributes[name])
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)
