"""Hugging Face Trainer with a consensus method.

Evaluation, prediction and ``save_model`` use the mean model, which every worker holds after
``train()``. With ``enable_jit_checkpoint``, a SIGTERM makes all ranks save after the next round. A
plain Trainer whose DeepSpeed configuration has the block becomes this one (``autopatch/``).
"""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from consensus_opt.checkpoint.files import allowing_numpy
from consensus_opt.integrations.accelerate import Accelerator, extend
from consensus_opt.integrations.autopatch.block import BLOCK, at, deepspeed_config
from consensus_opt.integrations.from_json import MethodLike
from consensus_opt.integrations.replicas import averaged, end_training
from consensus_opt.integrations.worker_checkpoints import needing_mean
from consensus_opt.patching import importing, patched, require
from consensus_opt.rounds.monitoring.curves import curves_of

with importing("transformers", "pip install 'consensus-opt[huggingface]'"):
    from transformers import PreTrainedModel, Trainer, TrainerCallback
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.integrations.deepspeed import _apply_weight_conversions_to_state_dict
    from transformers.modeling_utils import load_state_dict
    from transformers.trainer import _is_peft_model
    from transformers.trainer_jit_checkpoint import JITCheckpointCallback


class ConsensusTrainer(Trainer):
    """A ``transformers.Trainer`` with a consensus method; the other arguments are Trainer's.

    To combine it with another Trainer, write
    ``class Mine(ConsensusTrainer, Seq2SeqTrainer): pass``.

    Args:
        method: Any method, also as in a configuration file: ``"quantized_gradients"``, or
            ``{"method": "dppf", "period": 8}``. Omit it if DeepSpeed's configuration has the block.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": "node"}``.
            ``total_steps`` defaults to Trainer's number of steps.
    """

    accelerator: Accelerator
    model_wrapped: Any
    workers_are_equal: bool = False

    def __init__(
        self,
        *args: Any,
        method: MethodLike | None = None,
        consensus: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        _require_overridden()
        self._method = method
        self._consensus = dict(consensus or {})
        super().__init__(*args, **kwargs)
        self._add_consensus_callbacks()

    def _add_consensus_callbacks(self) -> None:
        # First, so that the on_train_end of other callbacks sees the mean model.
        self.callback_handler.callbacks.insert(0, _BeginAndEnd(self))
        if (original := self.pop_callback(JITCheckpointCallback)) is not None:
            self.add_callback(_StopTogether(original))

    def create_accelerator_and_postprocess(self) -> None:
        """Let Trainer create its Accelerator, then convert that to this package's subclass."""
        super().create_accelerator_and_postprocess()
        args = self.args
        if args.use_cpu and not self._is_sharded and args.ddp_timeout != type(args).ddp_timeout:
            self._consensus.setdefault("timeout", args.ddp_timeout)  # transformers drops it on CPUs
        Accelerator.adopt(self.accelerator, self._method, self._consensus)

    @property
    def _is_sharded(self) -> bool:
        """Whether DeepSpeed or FSDP wraps and loads the model."""
        return bool(self.is_deepspeed_enabled or self.is_fsdp_enabled)

    def _wrap_model(self, model: Any, training: bool = True, *args: Any, **kwargs: Any) -> Any:
        """Prepare a model that an earlier call left compiled or in DDP; Trainer would skip it."""
        if training and model is not self.model and not self._is_sharded:
            model = self.accelerator.prepare_model(model)
        return super()._wrap_model(model, training, *args, **kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate or predict with the mean model."""
        differing = needing_mean(self.accelerator.consensus_optimizers)
        # Trainer calls optimizer.eval(), which would average the buffers of identical workers too.
        with averaged(differing), patched(self.optimizer, eval=lambda: None):
            return super().evaluation_loop(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log ``optimizer.summary()`` with the training loss; it sends no message."""
        if "loss" in logs or "train_loss" in logs:
            for index, optimizer in enumerate(self.accelerator.consensus_optimizers):
                logs.update(curves_of(optimizer.workers.monitor.log, index))
        super().log(logs, *args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean model from rank 0; collective while the workers differ."""
        skip_averaging = self.workers_are_equal or self._saves_shards()
        optimizers = [] if skip_averaging else needing_mean(self.accelerator.consensus_optimizers)
        with averaged(optimizers, to_save=True):
            super().save_model(*args, **kwargs)

    def _saves_shards(self) -> bool:
        """Return whether ``save_model`` writes a sharded checkpoint instead of a model."""
        engine = self.deepspeed
        if engine is None or engine.zero_optimization_stage() < 3:
            return False
        return not (engine.zero_gather_16bit_weights_on_model_save() or _is_peft_model(self.model))

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self.accelerator.save_workers(output_dir)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        with allowing_numpy():
            super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            load_mean = partial(self._load_renamed, checkpoint)
            self.accelerator.load_workers(checkpoint, load_mean=load_mean)

    def _load_best_model(self) -> None:
        """Load the best mean. DeepSpeed loads each worker, and ``on_train_end`` averages them."""
        super()._load_best_model()
        if not self._is_sharded:
            self._load_renamed(str(self.state.best_model_checkpoint))
            for optimizer in self.accelerator.consensus_optimizers:
                optimizer.reset_memory()

    def _load_renamed(self, checkpoint: str) -> None:
        """Load the weights that ``save_pretrained`` renamed or split, which Trainer skips.

        Tensors that the checkpoint does not hold keep their values.
        """
        model = self.accelerator.unwrap_model(self.model, keep_torch_compile=False)
        if not isinstance(model, PreTrainedModel) or model._hf_peft_config_loaded:
            return
        rules = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
        found = _apply_weight_conversions_to_state_dict(model, _read_weights(checkpoint), rules)
        for weights in [found] if isinstance(found, dict) else found:  # a dict in transformers 5.0
            model.load_state_dict(weights, strict=False)


def _read_weights(checkpoint: str) -> dict[str, torch.Tensor]:
    """Read the model files that Trainer would choose in a checkpoint, if there are any."""
    names = [Path(checkpoint, name) for name in ("model.safetensors", "pytorch_model.bin")]
    indexes = [Path(f"{name}.index.json") for name in names]
    files = [file for file in (*names, *indexes) if file.is_file()][:1]
    if files and files[0] in indexes:
        shards = json.loads(files[0].read_text())["weight_map"].values()
        files = [Path(checkpoint, shard) for shard in sorted(set(shards))]
    return {key: value for file in files for key, value in load_state_dict(str(file)).items()}


def _require_overridden() -> None:
    """An override that Trainer no longer calls would lose the workers' state without a word."""
    require("transformers", Trainer, "_save_optimizer_and_scheduler _load_optimizer_and_scheduler")
    require("transformers", Trainer, "create_accelerator_and_postprocess _wrap_model")
    require("transformers", Trainer, "evaluation_loop save_model _load_best_model")
    require("transformers", PreTrainedModel, "_hf_peft_config_loaded")


def adopt(trainer: Any) -> None:
    """Turn a Trainer whose DeepSpeed configuration has the block into a ConsensusTrainer."""
    if not isinstance(trainer, ConsensusTrainer):
        _require_overridden()
        extend(trainer, ConsensusTrainer)
        trainer._method = None
        trainer._consensus = {}
        Accelerator.adopt(trainer.accelerator, None)
        trainer._add_consensus_callbacks()


class _BeginAndEnd(TrainerCallback):
    """Sets ``total_steps`` when training begins, and averages the workers when it ends."""

    def __init__(self, trainer: ConsensusTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, *more: Any, **kwargs: Any) -> None:
        """Set ``total_steps`` unless the user has; the clock includes earlier ``train()`` calls."""
        self._trainer.workers_are_equal = False
        accelerator = self._trainer.accelerator
        configured = at(deepspeed_config(accelerator), f"{BLOCK}.total_steps")
        if "total_steps" in accelerator.consensus or configured not in (None, "auto"):
            return
        for optimizer in accelerator._optimizers:
            if getattr(optimizer, "_wrapped_by_us", False) and state.max_steps > 0:
                earlier = max(0, optimizer.clock - state.global_step)
                optimizer.total_steps = earlier + state.max_steps

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        end_training(self._trainer.accelerator.consensus_optimizers)
        self._trainer.workers_are_equal = True


class _StopTogether(JITCheckpointCallback):
    """Defers the checkpoint after SIGTERM to a round: ranks get the signal in different steps."""

    def __init__(self, original: JITCheckpointCallback) -> None:
        super().__init__()
        self.trainer = original.trainer
        self.jit_manager = original.jit_manager
        self._rounds = 0

    def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """Do not save here: only ``on_step_end`` does."""

    on_step_begin = on_epoch_end = on_pre_optimizer_step

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """After a round, save and stop if any rank has received SIGTERM."""
        accelerator = self.trainer.accelerator
        manager = self.jit_manager
        for optimizer in accelerator.consensus_optimizers:
            has_rounds = optimizer.transport.size > 1 and not optimizer.workers.keeper.are_identical
            if has_rounds and optimizer.rounds == self._rounds:
                return
            self._rounds = optimizer.rounds
        requested = torch.tensor(float(manager.is_checkpoint_requested), device=accelerator.device)
        requests = accelerator.reduce(requested, "sum")
        if not requests:
            return
        # Ranks that share a disk would race to remove the file that marks an incomplete checkpoint.
        manager.is_checkpoint_requested = args.should_save
        if args.should_save:
            super().on_step_end(args, state, control, **kwargs)
        else:
            control.should_save = False
            control.should_training_stop = True
            self.trainer._save_checkpoint(self.trainer.model, trial=None)
