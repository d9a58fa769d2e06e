"""Hugging Face Accelerate: an ``Accelerator`` whose ``prepare`` applies a consensus method.

It switches on the code of ``consensus-opt run``. Under DeepSpeed, it passes the method in the
block, which is the ``"consensus"`` entry of DeepSpeed's configuration.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import ceil
from types import MappingProxyType
from typing import Any

from torch import nn

from consensus_opt.engines.deepspeed import block
from consensus_opt.engines.deepspeed.block import BLOCK, deepspeed_config
from consensus_opt.engines.deepspeed.start import consensus_of
from consensus_opt.integrations.from_json import MethodLike, as_method
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.schedulers import scheduled_steps
from consensus_opt.patching import importing, patched, require
from consensus_opt.prefix.hidden_optimizer import STEPS
from consensus_opt.prefix.switch import JobOfClass, switch_on_for_fsdp
lazy from consensus_opt.prefix.deepspeed.engines import start_with_block

with importing("accelerate", "pip install 'consensus-opt[huggingface]'"):
    import accelerate
    from accelerate.optimizer import AcceleratedOptimizer
    from accelerate.scheduler import AcceleratedScheduler
    from accelerate.state import AcceleratorState, GradientState
    from accelerate.utils.deepspeed import DeepSpeedOptimizerWrapper  # needs no DeepSpeed

REPLICATED = ("NO", "MULTI_CPU", "MULTI_GPU")


def extend(instance: Any, ours: type) -> None:
    """Change an object's class to our subclass, keeping the methods of a user's subclass."""
    theirs = type(instance)
    if issubclass(ours, theirs):
        instance.__class__ = ours
    elif not issubclass(theirs, ours):
        instance.__class__ = type(theirs.__name__, (ours, theirs), {})


@contextmanager
def averaged(optimizers: Sequence[ConsensusOptimizer]) -> Iterator[None]:
    """Enter ``averaged()`` of each optimizer."""
    with ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(optimizer.averaged())
        yield


class Accelerator(accelerate.Accelerator):
    """An ``accelerate.Accelerator`` that gives each prepared optimizer a consensus method.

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
    consensus_job: JobOfClass | None = None
    _is_preparing = False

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
        require("accelerate", other, "_models _optimizers register_load_state_pre_hook")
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
        if other.is_fsdp2:
            switch_on_for_fsdp(other.method, other.consensus)
        elif not config:
            other.consensus_job = JobOfClass(other.method, other.consensus)
        elif not block.is_disabled(config):
            other.consensus_job = JobOfClass(None, {})

    @property
    def _job_under_ddp(self) -> JobOfClass | None:
        return None if deepspeed_config(self) else self.consensus_job

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare as Accelerate does; the optimizers get their method once the DDP is there."""
        with patched(self, _is_preparing=True):
            prepared = super().prepare(*args, **kwargs)
        self._adopt_optimizers()
        return prepared

    def prepare_model(
        self, model: nn.Module, device_placement: bool | None = None, evaluation_mode: bool = False
    ) -> Any:
        """Prepare a model, and wrap it in DDP unless it is."""
        if self._job_under_ddp is None or evaluation_mode:
            return super().prepare_model(model, device_placement, evaluation_mode)
        in_ddp = any(isinstance(m, nn.parallel.DistributedDataParallel) for m in model.modules())
        if not in_ddp:
            vars(model).pop("_is_accelerate_prepared", None)  # set by an evaluation, without DDP
        with self._job_under_ddp.making_ddp():
            return super().prepare_model(model, device_placement, evaluation_mode=in_ddp)

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Prepare an optimizer as Accelerate does, and give it the method."""
        prepared = super().prepare_optimizer(optimizer, device_placement)
        self._adopt_optimizers()
        return prepared

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Prepare a scheduler, and tell its optimizer how many steps the schedule has."""
        prepared = super().prepare_scheduler(scheduler)
        self._adopt_optimizers()
        return prepared

    def _adopt_optimizers(self) -> None:
        if self._job_under_ddp is None or self._is_preparing:
            return
        for prepared in self._optimizers:
            optimizer = self._job_under_ddp.adopt(prepared.optimizer)
            prepared.__class__ = _Prepared
            for scheduler in self._schedulers:
                scheduled = getattr(scheduler.scheduler, "optimizer", None)
                if getattr(scheduled, "param_groups", None) is optimizer.param_groups:
                    self._expect_steps(optimizer, scheduler)

    def _expect_steps(self, optimizer: ConsensusOptimizer, prepared: Any) -> None:
        """Tell an optimizer the length of a prepared schedule, converted to optimizer steps.

        Accelerate may advance a schedule once for each process in every step.
        """
        if type(prepared) is AcceleratedScheduler and (n := scheduled_steps(prepared.scheduler)):
            per_process = prepared.step_with_optimizer and not prepared.split_batches
            optimizer.expect_steps(ceil(n / self.num_processes) if per_process else n)

    def _prepare_deepspeed(self, *args: Any) -> Any:
        """Pass ``method`` and ``consensus`` to ``deepspeed.initialize`` through the block."""
        config = deepspeed_config(self)
        original = config.get(BLOCK)
        if self.method is None and original is None:
            return super()._prepare_deepspeed(*args)
        already_prepared = len(self._optimizers)
        is_disabled = block.is_disabled(config)
        config[BLOCK] = {"enabled": False} if is_disabled else self._block(original)
        try:
            # This object's job follows the engine, so the prefix is bypassed. It gets the call only
            # if the block is disabled, to say that there is no method.
            with patched(block, handler=block.handler if is_disabled else start_with_block):
                prepared = super()._prepare_deepspeed(*args)
        finally:
            config[BLOCK] = original
            if original is None:
                del config[BLOCK]
        for optimizer in () if is_disabled else self._optimizers[already_prepared:]:
            self.consensus_job = self.consensus_job or JobOfClass(None, {})  # for a further plugin
            optimizer.__class__ = _PreparedEngine
            optimizer._engine = self._models[-1]
            self.consensus_job.adopt_engine(optimizer._engine)
            for item in prepared:
                self._expect_steps(optimizer.consensus, item)
        return prepared

    def _block(self, original: Any) -> Mapping[str, Any]:
        """Return the block as a read-only mapping: Accelerate rejects "auto" inside a dict."""
        original = block.settings(original or {})
        if self.method is None:
            return MappingProxyType({**original, **self.consensus})
        if twice := sorted(set(original) - {*block.OPTIONS, "enabled"}):
            raise ValueError(
                f"method= is given, and the {BLOCK!r} block of the DeepSpeed configuration has "
                f"{', '.join(twice)}; describe the method in only one of the two places"
            )
        return MappingProxyType({**original, **self.consensus, "method": self.method})

    @property
    def consensus_optimizers(self) -> list[ConsensusOptimizer]:
        """The ConsensusOptimizer behind each prepared optimizer."""
        return [
            prepared.consensus for prepared in self._optimizers if isinstance(prepared, _Prepared)
        ]

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace each worker's local model by the mean model inside the block; collective."""
        with averaged(self.consensus_optimizers):
            yield

    def synchronize(self) -> None:
        """Replace each worker's local model by the mean model permanently; collective."""
        for optimizer in self.consensus_optimizers:
            optimizer.synchronize()

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Save as Accelerate does. Under gossip and after ``eval()`` that is collective."""
        needing_mean = [
            optimizer
            for optimizer in self.consensus_optimizers
            if optimizer.method.topology is not None or optimizer.mean_model.in_place is not None
        ]
        with self._local_models("save_state()"):
            if self._job_under_ddp is not None:
                for optimizer in needing_mean:
                    self._job_under_ddp.take_mean(optimizer)
            return super().save_state(*args, **kwargs)

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        """Load what ``save_state`` saved."""
        with self._local_models("load_state()"):
            super().load_state(*args, **kwargs)

    @contextmanager
    def _local_models(self, call: str) -> Iterator[None]:
        """Undo ``optimizer.eval()`` inside the block: scripts save and load after evaluating."""
        evaluated = [
            (optimizer, optimizer.mean_model.in_place) for optimizer in self.consensus_optimizers
        ]
        for optimizer, buffers in reversed(evaluated):
            if buffers is not None:
                optimizer.train()
                optimizer.mean_model.check_absent(call)
        yield
        for optimizer, buffers in evaluated:
            if buffers is not None:
                optimizer.eval(buffers)


class _Prepared(AcceleratedOptimizer):
    """Forwards attributes to the ConsensusOptimizer, and reports skipped steps to Accelerate."""

    @property
    def consensus(self) -> ConsensusOptimizer:
        return STEPS.hidden_of(self.optimizer) or self.optimizer  # type: ignore[no-any-return]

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
    """A ``_Prepared`` for the optimizer of a DeepSpeed engine, which steps in ``backward``."""

    @property
    def consensus(self) -> ConsensusOptimizer:
        return consensus_of(self._engine)
