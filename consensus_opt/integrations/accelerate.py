"""Hugging Face Accelerate: an ``Accelerator`` whose workers average parameters, not gradients.

What a user changes is the first line of a script::

    accelerator = Accelerator(method=dppf(period=4))     # of this module

``prepare`` then leaves models without DDP, and wraps optimizers in ConsensusOptimizer. With
``accelerator.averaged():`` evaluates the mean model, and is where ``save_model`` belongs.
``save_state`` writes the mean model and each worker's own state; call all three on all ranks.

With ``replica_size`` models are in DDP over the ranks of one worker. Under DeepSpeed the engine
makes the rounds and saves the workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any

import torch
from torch import nn

from consensus_opt.checkpoint.files import allowing_numpy, read
from consensus_opt.integrations import worker_checkpoints
from consensus_opt.integrations.autopatch.block import BLOCK, OPTIONS, deepspeed_config, is_disabled
from consensus_opt.integrations.deepspeed import consensus_of
from consensus_opt.integrations.replicas import Replicas
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.patching import patched

try:
    import accelerate
    from accelerate.optimizer import AcceleratedOptimizer
    from accelerate.state import AcceleratorState, GradientState
    from accelerate.utils import DistributedDataParallelKwargs
    from accelerate.utils.deepspeed import DeepSpeedOptimizerWrapper  # also without DeepSpeed
except ImportError as error:
    raise ImportError(
        "consensus_opt.integrations.accelerate needs Accelerate; write pip install "
        "'consensus-opt[huggingface]'"
    ) from error

REPLICATED = ("NO", "MULTI_CPU", "MULTI_GPU")


def extend(instance: Any, ours: type) -> None:
    """Give an object the methods of our subclass; it keeps those of a user's subclass."""
    theirs = type(instance)
    if issubclass(ours, theirs):
        instance.__class__ = ours
    elif not issubclass(theirs, ours):
        instance.__class__ = type(theirs.__name__, (ours, theirs), {})


class Accelerator(accelerate.Accelerator):
    """An ``accelerate.Accelerator`` for workers that take local steps.

    Args:
        *args: Accelerate's own.
        method: What ``prepare`` gives to each optimizer that is no ConsensusOptimizer yet.
            Leave it out where a DeepSpeed configuration has the ``"consensus"`` block.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": 8}``.
        **kwargs: Accelerate's own.

    Raises:
        ValueError: If the configuration asks for FSDP or Megatron-LM.
        TypeError: If there is no method.
    """

    method: Method | None
    consensus: dict[str, Any]
    _replicas: Replicas
    _write_workers = staticmethod(worker_checkpoints.save)

    def __init__(
        self,
        *args: Any,
        method: Method | None = None,
        consensus: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        Accelerator.adopt(self, method, consensus)

    @staticmethod
    def adopt(
        other: Any, method: Method | None, consensus: Mapping[str, Any] | None = None
    ) -> None:
        """Turn an Accelerator that somebody else made into one of this class; collective."""
        kind, config = other.distributed_type.value, deepspeed_config(other)
        if kind not in (*REPLICATED, "DEEPSPEED"):
            raise ValueError(
                f"distributed_type is {kind}, and has to be DEEPSPEED or one of {REPLICATED}; "
                "leave FSDP and Megatron-LM out of the configuration, and shard a large model with "
                "DeepSpeed's ZeRO stage 3"
            )
        if method is None and config.get(BLOCK) is None:
            raise TypeError(
                f"there is no method, and no DeepSpeed configuration with a {BLOCK!r} block is in "
                f"use (distributed_type is {kind}); write method=local_sgd(period=4)"
            )
        extend(other, Accelerator)
        other.method, other.consensus, other._offered = method, dict(consensus or {}), []
        other._replicas = Replicas({} if config else other.consensus)

    def prepare(self, *args: Any, device_placement: list[bool] | None = None) -> Any:
        """Prepare as Accelerate does; gradients stay inside each worker."""
        self._offered = [each for each in args if isinstance(each, nn.Module)]
        if self.device_placement and device_placement is None and not deepspeed_config(self):
            for model in self._offered:  # before an optimizer sends its parameters
                model.to(self.device)
        return super().prepare(*args, device_placement=device_placement)

    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> Any:
        """Prepare a model; it is in DDP only where a worker has several ranks."""
        trains = not evaluation_mode and any(p.requires_grad for p in model.parameters())
        in_ddp = any(isinstance(m, nn.parallel.DistributedDataParallel) for m in model.modules())
        if self._replicas.group is None or in_ddp or not trains:
            return super().prepare_model(model, device_placement, evaluation_mode=True)
        given = self.ddp_handler or DistributedDataParallelKwargs()
        options = self._replicas.ddp_options(given.to_kwargs(), given.comm_hook.value != "no")
        handler = SimpleNamespace(to_kwargs=options.copy, register_comm_hook=lambda model: None)
        vars(model).pop("_is_accelerate_prepared", None)  # an evaluation came first, without DDP
        with patched(self, ddp_handler=handler):
            return super().prepare_model(model, device_placement)

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Wrap an optimizer in ConsensusOptimizer, and that as Accelerate does."""
        if isinstance(optimizer, AcceleratedOptimizer):
            return super().prepare_optimizer(optimizer, device_placement)
        options = {"model": self._model_of(optimizer), **self.consensus}
        wrapped = self._replicas.wrap(optimizer, self.method, options)
        prepared = super().prepare_optimizer(wrapped, device_placement)
        prepared.__class__, prepared._wrapped_by_us = _Prepared, wrapped is not optimizer
        return prepared

    def _prepare_deepspeed(self, *args: Any) -> Any:
        """Let ``deepspeed.initialize`` find the block, with what this Accelerator was given."""
        config, known = deepspeed_config(self), len(self._optimizers)
        written, block = config.get(BLOCK), self._block(config)
        config[BLOCK] = block
        try:
            prepared = super()._prepare_deepspeed(*args)
        finally:
            config[BLOCK] = written
            if written is None:
                del config[BLOCK]
        if block is not None and not is_disabled({BLOCK: block}):
            for optimizer in self._optimizers[known:]:
                optimizer.__class__ = _PreparedEngine
                optimizer._engine, optimizer._wrapped_by_us = self._models[-1], True
        return prepared

    def _block(self, config: dict[str, Any]) -> Any:
        """Return the block as a mapping that is no dict: Accelerate refuses "auto" in those."""
        written = config.get(BLOCK)
        if self.method is None and not isinstance(written, Mapping):
            return written
        block = {**(written or {}), **self.consensus}
        if self.method is not None:
            if twice := sorted(set(written or ()) - {*OPTIONS, "enabled"}):
                raise ValueError(
                    f"method= is given, and the {BLOCK!r} block of the DeepSpeed configuration has "
                    f"{', '.join(twice)}; describe the method in only one of the two places"
                )
            block["method"] = self.method
        return MappingProxyType(block)

    @property
    def consensus_optimizers(self) -> list[ConsensusOptimizer]:
        """The ConsensusOptimizer behind each prepared optimizer."""
        return [each.consensus for each in self._optimizers if isinstance(each, _Prepared)]

    def _model_of(self, optimizer: Any) -> nn.Module | None:
        held = {id(p) for group in optimizer.param_groups for p in group["params"]}
        models = (*self._offered, *self._models)
        return next((m for m in models if any(id(p) in held for p in m.parameters())), None)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Put the mean model in place of each worker's own for a while; collective."""
        with ExitStack() as stack:
            for optimizer in self.consensus_optimizers:
                stack.enter_context(optimizer.averaged())
            yield

    def synchronize(self) -> None:
        """Make all workers equal to their mean; collective."""
        for optimizer in self.consensus_optimizers:
            optimizer.synchronize()

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Save as Accelerate does, with each worker's own state; collective."""
        with self._own_models("save_state()"):
            with ExitStack() if deepspeed_config(self) else self.averaged():
                folder = super().save_state(output_dir, *args, **kwargs)
            self._save_all_workers(folder)
        self.wait_for_everyone()
        return folder

    def load_state(self, input_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Load what ``save_state`` saved."""
        folders: list[str] = []
        options = args[0] if args else kwargs.get("load_kwargs")
        reader = partial(torch.load, map_location="cpu", **options) if options else read
        hook = self.register_load_state_pre_hook(lambda models, folder: folders.append(folder))
        with hook, allowing_numpy(), self._own_models("load_state()"):
            super().load_state(input_dir, *args, **kwargs)
            self.load_workers(folders[0], reader=reader)

    def save_workers(self, folder: Any) -> None:
        """Save this worker's own models, optimizers and scaler; collective after ``eval()``."""
        if self._optimizers and not deepspeed_config(self):
            with self._own_models("save_state()"):
                self._write_workers(folder, self.consensus_optimizers[0].connect(), self._parts())

    def _save_all_workers(self, folder: Any) -> None:
        """Save smaller files beside a checkpoint of the mean model; collective."""
        with patched(self, _write_workers=worker_checkpoints.save_all):
            self.save_workers(folder)  # which a subclass may have extended

    def load_workers(self, folder: Any, **options: Any) -> bool:
        """Load this worker's file, and return whether there is one."""
        if not self._optimizers or deepspeed_config(self):
            return False
        transport = self.consensus_optimizers[0].transport
        return worker_checkpoints.load(folder, transport, self._parts(), **options)

    @contextmanager
    def _own_models(self, call: str) -> Iterator[None]:
        """Undo ``optimizer.eval()`` for a while: scripts save and load right after a test."""
        evaluated = [(each, each.mean_model.in_place) for each in self.consensus_optimizers]
        for optimizer, buffers in reversed(evaluated):
            if buffers is not None:
                optimizer.train()
                optimizer.mean_model.check_absent(call)
        yield
        for optimizer, buffers in evaluated:
            if buffers is not None:
                optimizer.eval(buffers)

    def _parts(self) -> dict[str, worker_checkpoints.Stateful]:
        parts = {f"model {i}": model for i, model in enumerate(self._models)}
        parts |= {f"optimizer {i}": each for i, each in enumerate(self.consensus_optimizers)}
        return parts if self.scaler is None else {**parts, "scaler": self.scaler}


class _Prepared(AcceleratedOptimizer):
    """Has what a ConsensusOptimizer has, and tells Accelerate of steps that overflowed."""

    @property
    def consensus(self) -> ConsensusOptimizer:
        return self.optimizer  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        if name in ("optimizer", "consensus") or name.startswith("_"):  # missing while it is copied
            raise AttributeError(name)
        return getattr(self.consensus, name)

    def eval(self, *args: Any, **kwargs: Any) -> None:
        self.consensus.eval(*args, **kwargs)

    def train(self) -> None:
        self.consensus.train()

    @property
    def total_steps(self) -> int | None:
        return self.consensus.total_steps

    @total_steps.setter
    def total_steps(self, steps: int) -> None:
        self.consensus.total_steps = steps

    @property
    def step_was_skipped(self) -> bool:
        return not self.consensus.step_applied

    def __getstate__(self) -> dict[str, Any]:
        # Accelerate's own state refers to loaders, and a scheduler's patch of step() to itself.
        left_out = ("accelerator_state", "gradient_state", "step")
        return {k: v for k, v in super().__getstate__().items() if k not in left_out}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.accelerator_state, self.gradient_state = AcceleratorState(), GradientState()
        super().__setstate__(state)


class _PreparedEngine(DeepSpeedOptimizerWrapper, _Prepared):
    """The same around the optimizer of a DeepSpeed engine, which steps in ``backward``."""

    @property
    def consensus(self) -> ConsensusOptimizer:
        return consensus_of(self._engine)
