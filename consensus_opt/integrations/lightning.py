"""Lightning: a strategy whose workers average parameters, not gradients.

What a user changes is the strategy::

    trainer = Trainer(strategy=ConsensusStrategy(dppf(period=4)), devices=4)

Each optimizer of the module is wrapped. Validation and checkpoints are of the mean model; beside
``NAME.ckpt``, the folder ``NAME.ckpt.workers`` holds each worker's own state; after ``fit()`` all
workers are equal to their mean.
"""

from __future__ import annotations

import copy
import math
import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch

from consensus_opt.checkpoint.files import allowing_numpy
from consensus_opt.integrations import worker_checkpoints
from consensus_opt.integrations.replicas import Replicas
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer

try:
    from lightning.pytorch.plugins import MixedPrecision, Precision
    from lightning.pytorch.strategies import DDPStrategy
except ImportError as error:
    raise ImportError(
        "consensus_opt.integrations.lightning needs Lightning; write pip install "
        "'consensus-opt[lightning]'"
    ) from error

_WORKERS = "consensus_workers"
"""In a checkpoint and in its workers' files: the name that it was saved by, and a random mark."""


class ConsensusStrategy(DDPStrategy):
    """A ``DDPStrategy`` for workers that take local steps.

    Args:
        method: What the workers do, for example ``dppf(period=4)``.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": 8}``;
            ``total_steps`` is the Trainer's number of steps unless it is given.
        **kwargs: DDPStrategy's own.
    """

    optimizers: Any
    lightning_module: Any
    model: Any
    _ddp_kwargs: dict[str, Any]

    def __init__(
        self, method: Method, consensus: Mapping[str, Any] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(**kwargs)
        self._method, self._consensus = method, dict(consensus or {})
        self._evaluation = ExitStack()
        self._loaded_from: Any = None
        self._load_options: dict[str, Any] = {}
        self._replicas = Replicas({})

    def configure_ddp(self) -> None:
        """Put the model in DDP only where a worker has several ranks, and over those alone."""
        if self._replicas.group is None:
            self._replicas = Replicas(self._consensus)
        if self._replicas.group is not None:
            has_hook = self._ddp_comm_hook is not None
            self._ddp_kwargs = self._replicas.ddp_options(self._ddp_kwargs, has_hook)
            self.model = self._setup_model(self.model)

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        steps = trainer.estimated_stepping_batches
        known = {"total_steps": int(steps)} if 0 < steps < math.inf else {}
        options = {"model": self.lightning_module, **known, **self._consensus}
        self.optimizers = [self._replicas.wrap(o, self._method, options) for o in self.optimizers]
        for each in self._wrapped():
            if each.method.parts and _calls_closure_once(each.inner):
                each.register_step_pre_hook(_gradients_first)

    @property
    def precision_plugin(self) -> Any:
        """The precision plugin; automatic mixed precision is one that knows this optimizer."""
        return super().precision_plugin

    @precision_plugin.setter
    def precision_plugin(self, plugin: Any) -> None:
        if type(plugin) is MixedPrecision:
            plugin = LocalMixedPrecision(plugin.precision, plugin.device, plugin.scaler)
        self._precision_plugin = plugin

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Put the mean model in place of each worker's own for a while; collective."""
        with ExitStack() as stack:
            for each in self._wrapped():
                stack.enter_context(each.averaged())
            yield

    def _wrapped(self) -> list[ConsensusOptimizer]:
        return [each for each in self.optimizers if isinstance(each, ConsensusOptimizer)]

    def on_validation_start(self) -> None:
        """Validate the mean model."""
        self._evaluation.enter_context(self.averaged())

    def on_validation_end(self) -> None:
        """Go on with this worker's own model."""
        self._evaluation.close()

    def on_exception(self, exception: BaseException) -> None:
        """Leave the worker's own model, also where validation broke off."""
        self._evaluation.close()
        super().on_exception(exception)

    def on_train_end(self) -> None:
        """Make all workers equal to their mean."""
        super().on_train_end()
        for each in self._wrapped():
            each.synchronize()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the mean model; collective, as Lightning calls it on all ranks."""
        self._evaluation.close()  # a checkpoint at the end of validation has each worker's own too
        with self.averaged():
            state: dict[str, Any] = super().lightning_module_state_dict()
            return copy.deepcopy(state)  # tied weights stay one tensor

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Save the checkpoint on rank 0, and each worker's own state beside it."""
        if "optimizer_states" in checkpoint and (optimizers := self._wrapped()):
            # The path may have a metric in it, in which ranks differ.
            path, mark = self.broadcast((str(filepath), secrets.token_hex(8)))
            checkpoint = {**checkpoint, _WORKERS: [os.path.basename(path), mark]}
            model, transport = self.lightning_module, optimizers[0].connect()
            own = {
                "state_dict": worker_checkpoints.own_state(model, optimizers, transport),
                "optimizer_states": [each.state_dict() for each in self.optimizers],
                "precision": self.precision_plugin.state_dict(),
                _WORKERS: checkpoint[_WORKERS],
            }
            if worker_checkpoints.is_writer(transport):
                self.checkpoint_io.save_checkpoint(own, self._own_place(path), storage_options)
            self.barrier()  # a checkpoint that exists has all its workers
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        """Load a checkpoint, and remember which one it is."""
        self._loaded_from = checkpoint_path
        # Lightning 2.5 does not have the argument.
        self._load_options = {} if weights_only is None else {"weights_only": weights_only}
        with allowing_numpy():
            return super().load_checkpoint(checkpoint_path, **self._load_options)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load this worker's own optimizers and model, or worker 0's and the mean."""
        own = self._read_own(checkpoint.get(_WORKERS)) if self._wrapped() else None
        if own is not None:
            model = self.lightning_module
            worker_checkpoints.load_own_state(model, own["state_dict"], strict=model.strict_loading)
            if own["precision"]:
                self.precision_plugin.load_state_dict(own["precision"])
        super().load_optimizer_state_dict(own or checkpoint)

    def _read_own(self, saved_as: list[str] | None) -> Any:
        """Read this worker's file, also for a link to the checkpoint or a renamed copy of it."""
        given = self.broadcast(str(self._loaded_from))
        paths = [os.path.realpath(given), given] if os.path.islink(given) else [given]
        if saved_as is not None:
            paths += [os.path.join(os.path.dirname(path), saved_as[0]) for path in paths]
        for place in map(self._own_place, dict.fromkeys(paths)):
            with suppress(FileNotFoundError), allowing_numpy():
                own = self.checkpoint_io.load_checkpoint(place, **self._load_options)
                if own.get(_WORKERS) == saved_as:
                    return own
        worker_checkpoints.warn(f"{self._own_place(paths[0])} that was saved with this checkpoint")
        return None

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint with all workers' own."""
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            self.checkpoint_io.remove_checkpoint(f"{filepath}.workers")

    def _own_place(self, filepath: Any) -> str:
        return f"{filepath}.workers/{worker_checkpoints.name(self._wrapped()[0].transport)}"


def _calls_closure_once(optimizer: Any) -> bool:
    """Tell whether a step is known to begin with its only call of the closure."""
    is_torchs = type(optimizer).__module__.startswith("torch.optim.")
    return is_torchs and not isinstance(optimizer, torch.optim.LBFGS)


def _gradients_first(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run Lightning's closure, which holds all of ``training_step``, before the step.

    Inside the step it would wait for the round in flight, and see and write translated settings.
    """
    if (closure := kwargs.get("closure")) is None:
        return None
    with torch.enable_grad():
        loss = closure()
    return args, kwargs | {"closure": lambda: loss}


class LocalMixedPrecision(MixedPrecision):
    """Mixed precision with a GradScaler that lets a wrapped optimizer clip.

    Lightning takes an optimizer that understands GradScaler for a fused one, which cannot clip.
    """

    def optimizer_step(
        self, optimizer: Any, model: Any, closure: Callable[[], Any], **kwargs: Any
    ) -> Any:
        if self.scaler is None:
            return super().optimizer_step(optimizer, model=model, closure=closure, **kwargs)
        skipped = closure() is None and model.automatic_optimization
        if not skipped:
            self.scaler.unscale_(optimizer)
        self._after_closure(model, optimizer)
        if skipped:  # training_step returned None; one worker alone may
            return optimizer.step(**kwargs)
        output = self.scaler.step(optimizer, **kwargs)
        self.scaler.update()
        return output

    def clip_gradients(self, optimizer: Any, *args: Any, **kwargs: Any) -> None:
        """Clip gradients, which are unscaled by now."""
        Precision.clip_gradients(self, optimizer, *args, **kwargs)
