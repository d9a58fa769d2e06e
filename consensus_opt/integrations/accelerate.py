"""Hugging Face Accelerate: an ``Accelerator`` whose ``prepare`` applies a consensus method.

It wraps optimizers in ConsensusOptimizer. With local steps, it wraps models in DDP only over the
ranks of one worker, and with ``quantized_gradients()`` over all ranks. Under DeepSpeed, the
DeepSpeed engine runs the method and saves the workers. Under FSDP2 it only switches on the patches
of ``consensus-opt run``.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import ceil
from types import MappingProxyType, SimpleNamespace
from typing import Any

import torch
from torch import nn

from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.checkpoint.files import allowing_numpy, read
from consensus_opt.integrations import worker_checkpoints
from consensus_opt.integrations.autopatch.block import (
    BLOCK,
    OPTIONS,
    deepspeed_config,
    is_disabled,
    settings,
)
from consensus_opt.integrations.deepspeed import consensus_of
from consensus_opt.integrations.from_json import MethodLike, as_method
from consensus_opt.integrations.replicas import Replicas, averaged, no_sync
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.schedulers import scheduled_steps
from consensus_opt.patching import importing, patched, require

with importing("accelerate", "pip install 'consensus-opt[huggingface]'"):
    import accelerate
    from accelerate.optimizer import AcceleratedOptimizer
    from accelerate.scheduler import AcceleratedScheduler
    from accelerate.state import AcceleratorState, GradientState
    from accelerate.utils import DistributedDataParallelKwargs
    from accelerate.utils.deepspeed import DeepSpeedOptimizerWrapper  # needs no DeepSpeed

REPLICATED = ("NO", "MULTI_CPU", "MULTI_GPU")


def extend(instance: Any, ours: type) -> None:
    """Change an object's class to our subclass, keeping the methods of a user's subclass."""
    theirs = type(instance)
    if issubclass(ours, theirs):
        instance.__class__ = ours
    elif not issubclass(theirs, ours):
        instance.__class__ = type(theirs.__name__, (ours, theirs), {})


class Accelerator(accelerate.Accelerator):
    """An ``accelerate.Accelerator`` that wraps each prepared optimizer with a consensus method.

    Args:
        *args: Passed to ``accelerate.Accelerator``.
        method: Any method, in any form that ``ConsensusTrainer`` takes. Omit it if the DeepSpeed
            configuration has a ``"consensus"`` block.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": "node"}``.
            The length of a prepared scheduler goes to ``optimizer.expect_steps``.
        **kwargs: Passed to ``accelerate.Accelerator``.

    Raises:
        ValueError: If the configuration asks for FSDP1 or Megatron-LM.
        TypeError: If there is no method.
    """

    method: Method | None
    consensus: dict[str, Any]
    _replicas: Replicas
    _given_models: Sequence[nn.Module] = ()

    def __init__(
        self,
        *args: Any,
        method: MethodLike | None = None,
        consensus: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        Accelerator.adopt(self, method, consensus)

    @staticmethod
    def adopt(
        other: Any, method: MethodLike | None, consensus: Mapping[str, Any] | None = None
    ) -> None:
        """Convert an existing ``accelerate.Accelerator`` to this class; collective."""
        require("accelerate", other, "_models _optimizers ddp_handler register_load_state_pre_hook")
        kind = other.distributed_type.value
        if config := deepspeed_config(other):
            require("accelerate", accelerate.Accelerator, "_prepare_deepspeed")
        if kind not in (*REPLICATED, "DEEPSPEED") and not other.is_fsdp2:
            raise ValueError(
                f"distributed_type is {kind}, and has to be DEEPSPEED, FSDP in version 2, or one "
                f"of {REPLICATED}; shard a large model with FSDP2 or DeepSpeed's ZeRO stage 3"
            )
        if method is None and config.get(BLOCK) is None:
            raise TypeError(
                f"there is no method, and no DeepSpeed configuration with a {BLOCK!r} block is in "
                f"use (distributed_type is {kind}); pass method=local_sgd(period=4)"
            )
        extend(other, Accelerator)
        other.method = None if method is None else as_method(method)
        other.consensus = dict(consensus or {})
        is_sharded = config or other.is_fsdp2
        other._replicas = Replicas({}) if is_sharded else Replicas(other.consensus, other.method)
        if other.is_fsdp2:
            _switch_on_prefix(other.method, other.consensus, other.num_processes)

    def prepare(self, *args: Any, device_placement: list[bool] | None = None) -> Any:
        """Prepare as Accelerate does, but average gradients only within a worker."""
        self._given_models = [each for each in args if isinstance(each, nn.Module)]
        is_sharded = deepspeed_config(self) or self.is_fsdp2
        if self.device_placement and device_placement is None and not is_sharded:
            for model in self._given_models:  # before ConsensusOptimizer broadcasts the parameters
                model.to(self.device)
        return super().prepare(*args, device_placement=device_placement)

    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> Any:
        """Prepare a model; wrap it in DDP only if any ranks average their gradients."""
        if self.is_fsdp2:
            return super().prepare_model(model, device_placement, evaluation_mode)
        trains = not evaluation_mode and any(p.requires_grad for p in model.parameters())
        in_ddp = any(isinstance(m, nn.parallel.DistributedDataParallel) for m in model.modules())
        if not self._replicas.needs_ddp or in_ddp or not trains:
            return super().prepare_model(model, device_placement, evaluation_mode=True)
        given = self.ddp_handler or DistributedDataParallelKwargs()
        options = self._replicas.ddp_options(given.to_kwargs(), given.comm_hook.value != "no")
        handler = SimpleNamespace(to_kwargs=options.copy, register_comm_hook=lambda model: None)
        vars(model).pop("_is_accelerate_prepared", None)  # set by an evaluation, without DDP
        with patched(self, ddp_handler=handler):
            return super().prepare_model(model, device_placement)

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Wrap an optimizer in ConsensusOptimizer, then prepare that as Accelerate does."""
        if isinstance(optimizer, AcceleratedOptimizer) or self.is_fsdp2:
            return super().prepare_optimizer(optimizer, device_placement)
        options = {"model": self._model_of(optimizer), **self.consensus}
        wrapped = self._replicas.wrap(optimizer, self.method, options)
        prepared = super().prepare_optimizer(wrapped, device_placement)
        prepared.__class__ = _Prepared
        prepared._wrapped_by_us = wrapped is not optimizer
        return prepared

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Prepare a scheduler, and tell its optimizer how many steps the schedule has."""
        prepared = super().prepare_scheduler(scheduler)
        groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
        for optimizer in self.consensus_optimizers:
            if optimizer.param_groups is groups:
                self._expect_steps(optimizer, prepared)
        return prepared

    def _expect_steps(self, optimizer: ConsensusOptimizer, prepared: Any) -> None:
        """Convert a schedule's length to optimizer steps: Accelerate steps it once per process."""
        if type(prepared) is AcceleratedScheduler and (n := scheduled_steps(prepared.scheduler)):
            per_process = prepared.step_with_optimizer and not prepared.split_batches
            optimizer.expect_steps(ceil(n / self.num_processes) if per_process else n)

    def _prepare_deepspeed(self, *args: Any) -> Any:
        """Pass ``method`` and ``consensus`` to ``deepspeed.initialize`` through the block."""
        config = deepspeed_config(self)
        already_prepared = len(self._optimizers)
        original = config.get(BLOCK)
        block = config[BLOCK] = self._block(original)
        try:
            prepared = super()._prepare_deepspeed(*args)
        finally:
            config[BLOCK] = original
            if original is None:
                del config[BLOCK]
        if block is not None and not is_disabled({BLOCK: block}):
            for optimizer in self._optimizers[already_prepared:]:
                optimizer.__class__ = _PreparedEngine
                optimizer._engine = self._models[-1]
                for each in prepared:
                    self._expect_steps(optimizer.consensus, each)
        return prepared

    def _block(self, original: Any) -> Any:
        """Return the block as a read-only mapping: Accelerate rejects "auto" inside a dict."""
        if self.method is None and original is None:
            return None
        if is_disabled({BLOCK: original}):
            return {"enabled": False}
        original = settings(original or {})
        block = {**original, **self.consensus}
        if self.method is not None:
            if twice := sorted(set(original) - {*OPTIONS, "enabled"}):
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
        models = (*self._given_models, *self._models)
        return next((m for m in models if any(id(p) in held for p in m.parameters())), None)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace each worker's local model by the mean model inside the block; collective."""
        with averaged(self.consensus_optimizers):
            yield

    @contextmanager
    def no_sync(self, model: nn.Module) -> Iterator[None]:
        """Skip the averaging of gradients as Accelerate does, also for a model without DDP."""
        with super().no_sync(model), no_sync(self.consensus_optimizers):
            yield

    def synchronize(self) -> None:
        """Replace each worker's local model by the mean model permanently; collective."""
        for optimizer in self.consensus_optimizers:
            optimizer.synchronize()

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Save as Accelerate does, plus each worker's local state; collective if workers differ."""
        differing = worker_checkpoints.needing_mean(self.consensus_optimizers)
        with self._local_models("save_state()"):
            worker_checkpoints.begin_save(differing)
            with averaged([] if deepspeed_config(self) else differing):
                folder = super().save_state(output_dir, *args, **kwargs)
            self.save_workers(folder)
        if differing:
            self.wait_for_everyone()
        return folder

    def load_state(self, input_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Load what ``save_state`` saved."""
        folders: list[str] = []
        options = args[0] if args else kwargs.get("load_kwargs")
        reader = partial(torch.load, map_location="cpu", **options) if options else read
        hook = self.register_load_state_pre_hook(lambda models, folder: folders.append(folder))
        with hook, allowing_numpy(), self._local_models("load_state()"):
            super().load_state(input_dir, *args, **kwargs)
            self.load_workers(folders[0], reader=reader)

    def save_workers(self, folder: Any) -> None:
        """Save what the framework's files lack of each worker; collective if workers differ."""
        if self.consensus_optimizers and not deepspeed_config(self):
            with self._local_models("save_state()"):
                transport = self.consensus_optimizers[0].connect()
                worker_checkpoints.save_all(folder, transport, self._stateful())

    def load_workers(self, folder: Any, **options: Any) -> None:
        """Load this worker's file, if there is one."""
        if self.consensus_optimizers and not deepspeed_config(self):
            transport = self.consensus_optimizers[0].transport
            worker_checkpoints.load(folder, transport, self._stateful(), **options)

    @contextmanager
    def _local_models(self, call: str) -> Iterator[None]:
        """Undo ``optimizer.eval()`` inside the block: scripts save and load after evaluating."""
        evaluated = [(each, each.mean_model.in_place) for each in self.consensus_optimizers]
        for optimizer, buffers in reversed(evaluated):
            if buffers is not None:
                optimizer.train()
                optimizer.mean_model.check_absent(call)
        yield
        for optimizer, buffers in evaluated:
            if buffers is not None:
                optimizer.eval(buffers)

    def _stateful(self) -> dict[str, worker_checkpoints.Stateful]:
        parts = {f"model {i}": model for i, model in enumerate(self._models)}
        parts |= {f"optimizer {i}": each for i, each in enumerate(self.consensus_optimizers)}
        return parts if self.scaler is None else {**parts, "scaler": self.scaler}


def _switch_on_prefix(method: Method, consensus: Mapping[str, Any], ranks: int) -> None:
    """Patch this process as ``consensus-opt run`` would with these options."""
    from consensus_opt.prefix.options import Options
    from consensus_opt.prefix.patches import switch_on

    if others := sorted(consensus.keys() - {"replica_size", "total_steps"}):
        raise ValueError(
            f'consensus has {others}, and under FSDP2 takes only "replica_size" and "total_steps"; '
            "leave the others out"
        )
    size = consensus.get("replica_size")
    if size is not None:
        size = ranks_per_worker(size, ranks, 'consensus={"replica_size": {}}')
    steps = consensus.get("total_steps")
    text = f"replica-size={size},method={as_call(method)},total-steps={steps}"
    switch_on(Options(text, method, size, steps, records=None))


class _Prepared(AcceleratedOptimizer):
    """Forwards attributes to the ConsensusOptimizer, and reports skipped steps to Accelerate."""

    @property
    def consensus(self) -> ConsensusOptimizer:
        return self.optimizer  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        if name in ("optimizer", "consensus") or name.startswith("_"):  # unset during unpickling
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
        # Accelerate's state refers to data loaders, and a scheduler's patched step() to self.
        left_out = ("accelerator_state", "gradient_state", "step")
        return {k: v for k, v in super().__getstate__().items() if k not in left_out}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.accelerator_state = AcceleratorState()
        self.gradient_state = GradientState()
        super().__setstate__(state)


class _PreparedEngine(DeepSpeedOptimizerWrapper, _Prepared):
    """The same for the optimizer of a DeepSpeed engine, which steps in ``backward``."""

    _wrapped_by_us = True

    @property
    def consensus(self) -> ConsensusOptimizer:
        return consensus_of(self._engine)
