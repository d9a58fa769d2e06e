"""Lightning: a strategy that wraps each optimizer of the module in ConsensusOptimizer.

Validation and ``NAME.ckpt`` use the mean model, which every worker holds after ``fit()``.
"""

import copy
import math
import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from consensus_opt.checkpoint.files import allowing_numpy, intact, write
from consensus_opt.integrations import worker_checkpoints
from consensus_opt.integrations.from_json import MethodLike, as_method
from consensus_opt.integrations.replicas import (
    Replicas,
    averaged,
    end_training,
    no_sync,
    with_closure_run,
)
from consensus_opt.integrations.worker_checkpoints import needing_mean
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.patching import importing, require
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.rounds.monitoring.curves import curves_of
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks

with importing("lightning", "pip install 'consensus-opt[lightning]'"):
    from lightning.pytorch.plugins import MixedPrecision, Precision, TorchCheckpointIO
    from lightning.pytorch.strategies import DDPStrategy

_WORKERS = "consensus_workers"
"""Key that ties worker files to their checkpoint: its original file name, and a random ID."""


class ConsensusStrategy(DDPStrategy):
    """A ``DDPStrategy`` with a consensus method, whose ``timeout`` applies between workers too.

    Args:
        method: Any method, in any form that ``ConsensusTrainer`` takes. Pass None if the module
            wraps its optimizers itself.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": "node"}``.
            ``total_steps`` defaults to the Trainer's number of steps.
        **kwargs: Passed to ``DDPStrategy``.
    """

    optimizers: Any
    lightning_module: Any
    model: Any
    _ddp_kwargs: dict[str, Any]

    def __init__(
        self, method: MethodLike | None, consensus: Mapping[str, Any] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(**kwargs)
        # An override that Lightning no longer calls would lose the workers' state without a word.
        require("lightning", DDPStrategy, "lightning_module_state_dict load_optimizer_state_dict")
        require("lightning", DDPStrategy, "configure_ddp on_validation_start on_validation_end")
        require("lightning", Precision, "_after_closure")
        require("lightning", self, "_ddp_comm_hook _ddp_kwargs _setup_model _precision_plugin")
        self._method = None if method is None else as_method(method)
        self._consensus = dict(consensus or {})
        self._evaluation = ExitStack()
        self._loaded_from: Any = None
        self._load_options: dict[str, Any] = {}
        self._replicas = Replicas({})

    def configure_ddp(self) -> None:
        """Wrap the model in DDP over the ranks that average their gradients, if there are any."""
        if self._consensus.get("replica_size") == "node":  # Lightning sets no LOCAL_WORLD_SIZE
            self._consensus["replica_size"] = self.num_processes
        if self._replicas.group is None:
            self._replicas = Replicas(self._consensus, self._method)
        if self._replicas.needs_ddp:
            has_hook = self._ddp_comm_hook is not None
            self._ddp_kwargs = self._replicas.ddp_options(self._ddp_kwargs, has_hook)
            self.model = self._setup_model(self.model)

    def setup_optimizers(self, trainer: Any) -> None:
        """Wrap the optimizers, and check that either all ranks resume or none."""
        require("lightning", trainer, "_logger_connector.log_metrics")
        super().setup_optimizers(trainer)
        steps = trainer.estimated_stepping_batches
        known = {"total_steps": int(steps)} if 0 < steps < math.inf else {}
        options = {"model": self.lightning_module, **known, **self._consensus}
        self.optimizers = [self._replicas.wrap(o, self._method, options) for o in self.optimizers]
        for each in self._wrapped():
            each.workers.handshake(Call.LOAD if trainer.ckpt_path else Call.START)
            each.register_step_pre_hook(_compute_gradients_first)

    def optimizer_step(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Step, and pass ``optimizer.summary()`` to the loggers every ``log_every_n_steps``."""
        output = super().optimizer_step(optimizer, *args, **kwargs)
        connector = self.lightning_module.trainer._logger_connector
        wrapped = self._wrapped()
        if optimizer in wrapped and connector.should_update_logs:
            connector.log_metrics(
                curves_of(optimizer.workers.monitor.log, wrapped.index(optimizer))
            )
        return output

    @property
    def precision_plugin(self) -> Any:
        """The precision plugin; ``MixedPrecision`` is replaced by ``LocalMixedPrecision``."""
        return super().precision_plugin

    @precision_plugin.setter
    def precision_plugin(self, plugin: Any) -> None:
        if type(plugin) is MixedPrecision:
            plugin = LocalMixedPrecision(plugin.precision, plugin.device, plugin.scaler)
        self._precision_plugin = plugin

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace each worker's local model by the mean model inside the block; collective."""
        with averaged(self._wrapped()):
            yield

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Skip the averaging of gradients as Lightning does, also for a model without DDP."""
        with super().block_backward_sync(), no_sync(self._wrapped()):
            yield

    def _wrapped(self) -> list[ConsensusOptimizer]:
        return [each for each in self.optimizers if isinstance(each, ConsensusOptimizer)]

    def on_validation_start(self) -> None:
        """Validate the mean model."""
        self._evaluation.enter_context(averaged(needing_mean(self._wrapped())))

    def on_validation_end(self) -> None:
        self._evaluation.close()

    def on_exception(self, exception: BaseException) -> None:
        """Restore this worker's local model if validation raised."""
        self._evaluation.close()
        super().on_exception(exception)

    def on_train_end(self) -> None:
        super().on_train_end()
        end_training(self._wrapped())

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the mean model; collective if the workers differ."""
        self._evaluation.close()  # a checkpoint during validation needs the local models too
        with averaged(needing_mean(self._wrapped()), to_save=True):
            state: dict[str, Any] = super().lightning_module_state_dict()
            return copy.deepcopy(state)  # tied weights stay one tensor

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        """Save the checkpoint on rank 0, and each worker's local state next to it; collective."""
        if "optimizer_states" in checkpoint and (optimizers := self._wrapped()):
            transport = optimizers[0].connect()
            weights = worker_checkpoints.own_state(self.lightning_module, optimizers, transport)
            # The path may contain a metric that differs between ranks.
            path, save_id = self.broadcast((str(filepath), secrets.token_hex(8)))
            checkpoint = {**checkpoint, _WORKERS: [os.path.basename(path), save_id]}
            own = {
                "state_dict": weights,
                "optimizer_states": list(map(worker_checkpoints.own_part, self.optimizers)),
                "precision": self.precision_plugin.state_dict(),
                _WORKERS: checkpoint[_WORKERS],
            }
            file = self._worker_file(path)
            with raise_on_all_ranks(transport, f"write {path}.workers"):  # before the checkpoint
                if worker_checkpoints.own_file(transport, optimizers).is_writer:
                    self._write_worker_file(own, file, storage_options)
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def _write_worker_file(self, own: dict[str, Any], file: str, storage_options: Any) -> None:
        if self._is_plain_file(file):
            os.makedirs(os.path.dirname(file), exist_ok=True)
            write(file, own)
        else:
            self.checkpoint_io.save_checkpoint(own, file, storage_options)

    def _is_plain_file(self, file: str) -> bool:
        """Tell whether neither a plugin nor a remote file system stores this file."""
        return type(self.checkpoint_io) is TorchCheckpointIO and "://" not in file

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        """Load a checkpoint, and remember its path."""
        self._loaded_from = checkpoint_path
        # Lightning 2.5 does not have the argument.
        self._load_options = {} if weights_only is None else {"weights_only": weights_only}
        if self._is_plain_file(str(checkpoint_path)):
            intact(Path(checkpoint_path), with_tensors=False)
        with allowing_numpy():
            return super().load_checkpoint(checkpoint_path, **self._load_options)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load this worker's file; without one, keep the mean and load worker 0's optimizers."""
        for optimizer, state in zip(self.optimizers, checkpoint["optimizer_states"], strict=False):
            if isinstance(optimizer, ConsensusOptimizer) and state.get(KEY):
                optimizer.follow_saved_method(state[KEY])  # it decides which file is this rank's
        own = self._read_worker_file(checkpoint.get(_WORKERS)) if self._wrapped() else None
        if own is not None:
            model = self.lightning_module
            if worker_checkpoints.has_only_residuals(own["optimizer_states"]):
                worker_checkpoints.load_local_tensors(model, own["state_dict"])
            else:
                strict = model.strict_loading
                worker_checkpoints.load_own_state(model, own["state_dict"], strict=strict)
            if own["precision"] and not worker_checkpoints.are_identical(self.optimizers):
                self.precision_plugin.load_state_dict(own["precision"])
            states = zip(checkpoint["optimizer_states"], own["optimizer_states"], strict=True)
            own["optimizer_states"] = [{**common, **part} for common, part in states]
        super().load_optimizer_state_dict(own or checkpoint)

    def _read_worker_file(self, saved_as: list[str] | None) -> Any:
        """Read this worker's file, also for a link to the checkpoint or a renamed copy of it."""
        given = self.broadcast(str(self._loaded_from))
        paths = [os.path.realpath(given), given] if os.path.islink(given) else [given]
        if saved_as is not None:
            paths += [os.path.join(os.path.dirname(path), saved_as[0]) for path in paths]
        with raise_on_all_ranks(self._wrapped()[0].connect(), f"load {given}"):
            for file in map(self._worker_file, dict.fromkeys(paths)):
                with suppress(FileNotFoundError), allowing_numpy():
                    found = str(intact(Path(file))) if self._is_plain_file(file) else file
                    own = self.checkpoint_io.load_checkpoint(found, **self._load_options)
                    if own.get(_WORKERS) == saved_as:
                        return own
        if not worker_checkpoints.are_identical(self.optimizers):
            worker_checkpoints.warn(f"{self._worker_file(paths[0])} saved with this checkpoint")
        return None

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint and its worker files."""
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            self.checkpoint_io.remove_checkpoint(f"{filepath}.workers")

    def _worker_file(self, filepath: Any) -> str:
        file = worker_checkpoints.own_file(self._wrapped()[0].transport, self.optimizers)
        return f"{filepath}.workers/{file.name}"


def _compute_gradients_first(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Under streaming, run the closure with ``training_step`` before the step.

    Inside the step it would wait for the round in flight, and see rescaled Adam hyperparameters.
    """
    streams = optimizer.method.adds_differences
    return args, with_closure_run(optimizer, kwargs) if streams else kwargs


class LocalMixedPrecision(MixedPrecision):
    """Mixed precision with a GradScaler that lets a wrapped optimizer clip.

    Lightning assumes that an optimizer which handles GradScaler is fused, and refuses to clip.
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
        if skipped:  # training_step returned None, maybe on this worker only: still join the round
            return optimizer.step(**kwargs)
        output = self.scaler.step(optimizer, **kwargs)
        self.scaler.update()
        return output

    def clip_gradients(self, optimizer: Any, *args: Any, **kwargs: Any) -> None:
        """Clip the gradients, which ``optimizer_step`` has unscaled."""
        Precision.clip_gradients(self, optimizer, *args, **kwargs)
