"""The master weights of a DeepSpeed engine, wherever its ZeRO stage keeps them."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from consensus_opt.engines.deepspeed.config import check_quantized
from consensus_opt.engines.deepspeed.partitions import with_masters
from consensus_opt.engines.deepspeed.route import DeepSpeedRoute
from consensus_opt.engines.deepspeed.weight_changes import WrittenWeights
from consensus_opt.methods import Method
from consensus_opt.methods.description.writing import as_json
from consensus_opt.patching import patched
from consensus_opt.transports import Transport
from consensus_opt.transports.tensors import norms
from consensus_opt.worker.engine import Counters, Engine, ReducingEngine

_LOSS_SCALE = "cur_scale cur_iter last_overflow_iter cur_hysteresis"


class Masters:
    """The DeepSpeed engine as ConsensusOptimizer sees it: an optimizer over the master weights.

    Attributes:
        shards: The transport to the ranks with the other shards of this worker, if it has any.
        applied: Whether the last step changed parameters.
        lr: Learning rate of the current or last update. It is read beforehand, because
            gradient_norm: Norm of that step's gradients before clipping, if the method needs it;
                infinite after an overflow.
        optimizer_step: The step of the engine's optimizer, while a script calls it in place of
            ``engine.step()``.
        is_stale: Whether a round has changed the masters since the weights were rebuilt.
        around_update: Returns a context for the optimizer's update, without the scheduler's step.
        written: Finds what a script has written to the model's weights, bypassing the masters.
        wants_norm: Whether the method needs the gradient norm.
        watches_clipping: Whether the next update has to set ``norm``, even if the method does not
            need it.
        norm: The gradient norm as the engine has it, which may be on a GPU.
    """

    def __init__(self, engine: Any, shards: Transport | None) -> None:
        self.engine = engine
        self.shards = shards
        self.gradient_norm: float | None = None
        self.optimizer_step: Callable[..., Any] | None = None
        self.applied = False
        self.is_stale = False
        self.wants_norm = False
        self.watches_clipping = False
        self.norm: Tensor | float | None = None
        self._step = engine.step
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        self._stage_3_group: dict[str, Any] = {}  # persistent: schedulers store values in it
        self.lr = Engine(engine.optimizer).lr()
        self.around_update: Callable[[], AbstractContextManager[None]] = nullcontext
        self.written = WrittenWeights(engine.optimizer, Engine(self).parameters)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The optimizer's parameter groups, and one for the masters that stage 3 keeps apart."""
        groups: list[dict[str, Any]] = self.engine.optimizer.param_groups
        if not self._is_stage_3:
            return groups
        masters = list(self.engine.optimizer.fp32_partitioned_groups_flat)
        self._stage_3_group.update(params=masters, lr=groups[0]["lr"])
        return [*groups, self._stage_3_group]

    @property
    def state(self) -> Any:
        return self.engine.optimizer.state

    @property
    def steps_next(self) -> bool:
        """Whether the next ``step()`` will end an accumulation of gradients."""
        managed = getattr(self.engine._config, "managed_gradient_accumulation", True)  # 0.19.4
        if self.optimizer_step is not None or not managed:
            return True
        return bool(self.engine.is_gradient_accumulation_boundary())

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Take the engine's step, which may skip the update or only accumulate."""
        updates = self.steps_next
        needs_norm = self.wants_norm or self.watches_clipping
        norm_of = self._norm_before() if needs_norm and updates else None
        loss = (self.optimizer_step or self._step)(*args, **kwargs)
        self.norm = None if norm_of is None else norm_of()
        self.gradient_norm = float(self.norm) if self.wants_norm and self.norm is not None else None
        self.watches_clipping = False
        self.applied = updates and not getattr(self.engine.optimizer, "overflow", False)
        if self.applied:  # the update has rebuilt the model's weights
            self.is_stale = False
            self.written.note_rebuilt()
        elif self.is_stale:
            self.refresh()
        return loss

    def zero_grad(self) -> None:
        """Do nothing: the engine clears gradients itself, where their accumulation ends."""

    def state_dict(self) -> dict[str, Any]:
        """Return an empty dict, because the engine saves its optimizer itself."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing, because the engine loads its optimizer itself."""

    @torch.no_grad()
    def refresh(self) -> None:
        """Rebuild the model's weights from the masters.

        With offloading, DeepSpeed's functions below copy from the CPU to the GPU. The copies block,
        so the next round may overwrite the masters at once.
        """
        optimizer, self.is_stale = self.engine.optimizer, False
        if self._is_stage_3:
            optimizer.checkpoint_event_prologue()  # releases gathered parameters
            for sub_group in range(len(optimizer.fp16_groups)):
                optimizer._reassign_or_swap_out_partitioned_parameters(sub_group)
            self.regather()
        elif hasattr(optimizer, "update_lp_params"):
            optimizer.update_lp_params()
        else:
            for weight, master in with_masters(optimizer):
                weight.copy_(master.view(weight.shape))
        self.written.note_rebuilt()

    def regather(self) -> None:
        """At stage 3, replace the gathered parameters, because their shards have changed."""
        optimizer = self.engine.optimizer
        optimizer.checkpoint_event_prologue()
        optimizer.checkpoint_event_epilogue()  # gathers persistent parameters, and waits
        if not optimizer.persistent_parameters and torch.cuda.is_available():
            torch.cuda.current_stream().synchronize()  # the next all-gathers use another stream

    def _norm_before(self) -> Callable[[], Tensor | float]:
        """Return a function that gives this step's gradient norm once the step is over.

        ZeRO and 16-bit optimizers compute the norm, but ``FP16_UnfusedOptimizer`` leaves in the
        loss scale, which the step may change. A plain optimizer computes none, and its gradients
        are cleared in the step.
        """
        optimizer = self.engine.optimizer
        if not hasattr(optimizer, "_global_grad_norm"):
            gradients = [p.grad for p in self.engine.module.parameters() if p.grad is not None]
            norm = norms(gradients).norm() if gradients else 0.0
            return lambda: norm
        scaled = type(optimizer).__name__ == "FP16_UnfusedOptimizer"
        scale = float(optimizer.loss_scale) if scaled else 1.0
        return lambda: optimizer._global_grad_norm / scale


class DeepSpeedEngine(ReducingEngine):
    """The ``Engine`` through which rounds average the master weights of a DeepSpeed engine."""

    optimizer: Masters

    @property
    def base_optimizer(self) -> Any:
        return self.optimizer.engine.basic_optimizer

    def start_values(self) -> list[Tensor]:
        """Return the masters, and the weights that the model computes with."""
        weights = (getattr(weight, "ds_tensor", weight) for weight in self.weights())
        return list(dict.fromkeys([*super().start_values(), *weights]))

    def weights(self) -> list[Tensor]:
        return list(self.optimizer.engine.module.parameters())

    def is_private(self, tensor: Tensor) -> bool:
        """Return False, because no tensor belongs to one worker alone.

        Each replica has all experts, so a round averages the copies of each expert too.
        """
        return False

    def lr(self) -> float:
        return self.optimizer.lr

    def gradient_norm(self) -> float | None:
        return self.optimizer.gradient_norm

    def watch_clipping(self) -> None:
        self.optimizer.watches_clipping = self.optimizer.engine.gradient_clipping() > 0

    def has_clipped(self) -> Tensor | None:
        limit, norm = self.optimizer.engine.gradient_clipping(), self.optimizer.norm
        if norm is None or not (limit > 0 and self.optimizer.applied):
            return None
        return (
            norm > limit if isinstance(norm, Tensor) else torch.tensor(norm > limit, device="cpu")
        )

    def begin_step(self) -> bool:
        """Record the learning rate, unless gradients only accumulate."""
        if self.optimizer.steps_next:
            self.optimizer.lr = Engine(self.optimizer.engine.optimizer).lr()
            self.optimizer.gradient_norm = None
        return self.optimizer.steps_next and super().begin_step()

    def around_update(
        self, change: Callable[[Any], AbstractContextManager[None]]
    ) -> AbstractContextManager[None]:
        block = partial(change, self.base_optimizer)
        return patched(self.optimizer, around_update=block)

    def route(self, transport: Transport) -> DeepSpeedRoute:
        return DeepSpeedRoute(self.optimizer.engine, transport, self.optimizer.shards)

    def follow_method(self, method: Method) -> None:
        self.optimizer.wants_norm = method.uses_gradients

    def check_method(self, method: Method) -> None:
        engine = self.optimizer.engine
        if method.keeps_workers_identical:
            check_quantized(engine.config, engine.module, method)
        has_norm = getattr(engine._config.zero_config, "compute_grad_norm", True)  # 0.19.6 lacks it
        if method.uses_gradients and engine.zero_optimization() and not has_norm:
            raise ValueError(
                "'zero_optimization.compute_grad_norm' is false, and the method needs the gradient "
                'norm; write "compute_grad_norm": true'
            )

    def counters(self) -> list[Counters]:
        """Return the counters of the loss scale, the scheduler and the skipped steps.

        They may differ between workers, because the scheduler leaves out the steps that overflow.
        """
        engine = self.optimizer.engine
        scaler = getattr(engine.optimizer, "loss_scale_config", engine.optimizer)
        scaler = getattr(engine.optimizer, "loss_scaler", scaler)
        return [
            Counters.of(scaler, _LOSS_SCALE),
            Counters.of(engine.lr_scheduler, "last_batch_iteration"),
            Counters.of(engine, "skipped_steps"),
        ]

    def refresh(self) -> None:
        self.optimizer.refresh()

    def refresh_before_step(self) -> None:
        """Mark the weights as stale: DeepSpeed's update rebuilds them, unless it is skipped."""
        self.optimizer.is_stale = True

    def spell(self, name: str, value: object) -> str:
        return as_json(name, value)
