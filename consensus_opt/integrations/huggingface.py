"""Hugging Face Trainer: a ``Trainer`` whose workers average parameters, not gradients.

What a user changes is the class and one argument::

    trainer = ConsensusTrainer(model, args, train_dataset=data, method=dppf(period=4))

Evaluation, prediction and saved models are of the mean model; checkpoints hold each worker's own
state beside it; after ``train()`` all workers are equal to their mean. Where Trainer saves on
SIGTERM (``enable_jit_checkpoint``), all ranks do after the next round. To add this to another
Trainer: ``class Mine(ConsensusTrainer, Seq2SeqTrainer): pass``.

For language models set ``average_tokens_across_devices=False``: with it, Trainer counts tokens over
all workers, who then wait for each other in each step.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer

try:
    from transformers import PreTrainedModel, Trainer, TrainerCallback
    from transformers.trainer_jit_checkpoint import JITCheckpointCallback

    from consensus_opt.integrations.accelerate import Accelerator
except ImportError as error:
    raise ImportError(
        "consensus_opt.integrations.huggingface needs transformers and Accelerate; write pip "
        "install 'consensus-opt[huggingface]'"
    ) from error


class ConsensusTrainer(Trainer):
    """A ``transformers.Trainer`` for workers that take local steps.

    Args:
        *args: Trainer's own.
        method: What the workers do, for example ``dppf(period=4)``.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"telemetry": sink}``;
            ``total_steps`` is Trainer's number of steps unless it is given.
        **kwargs: Trainer's own.
    """

    accelerator: Accelerator

    def __init__(
        self,
        *args: Any,
        method: Method,
        consensus: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self._method, self._consensus, self.workers_are_equal = method, dict(consensus or {}), False
        super().__init__(*args, **kwargs)
        self.callback_handler.callbacks.insert(0, _EndTogether(self))  # others may export then
        alone = self.pop_callback(JITCheckpointCallback)
        if alone is not None:
            self.add_callback(_StopTogether(alone))

    def create_accelerator_and_postprocess(self) -> None:
        """Let Trainer make its Accelerator, and make that one of ours."""
        super().create_accelerator_and_postprocess()
        Accelerator.adopt(self.accelerator, self._method, self._consensus)

    def create_optimizer(self, model: Any = None) -> Any:
        """Create Trainer's optimizer; ``accelerator.prepare`` wraps it."""
        steps = self.state.max_steps
        known = {"total_steps": steps} if steps > 0 and "total_steps" not in self._consensus else {}
        self.accelerator.consensus = {**known, **self._consensus}
        optimizer = super().create_optimizer(model)
        wrapped = getattr(optimizer, "optimizer", None)
        if known and isinstance(wrapped, ConsensusOptimizer):  # train() is called once more
            wrapped.total_steps = wrapped.clock + steps
        return optimizer

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate or predict with the mean model."""
        with self.accelerator.averaged():
            return super().evaluation_loop(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean model; collective until training has ended, rank 0 writes."""
        with nullcontext() if self.workers_are_equal else self.accelerator.averaged():
            super().save_model(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self.accelerator.save_workers(output_dir)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None and not self.accelerator.load_workers(checkpoint):
            self._load_renamed(checkpoint)

    def _load_best_model(self) -> None:
        super()._load_best_model()
        self._load_renamed(self.state.best_model_checkpoint)

    def _load_renamed(self, checkpoint: str | None) -> None:
        """Load the mean again: Trainer leaves out weights whose names transformers changes."""
        adapter = getattr(self.model, "_hf_peft_config_loaded", False)
        if isinstance(self.model, PreTrainedModel) and not adapter:
            mean = type(self.model).from_pretrained(checkpoint).state_dict()
            own = self.model.state_dict()  # its head may be another than that of its configuration
            found = {k: v for k, v in mean.items() if k in own and own[k].shape == v.shape}
            self.model.load_state_dict(found, strict=False)


class _EndTogether(TrainerCallback):
    """Makes all workers equal to their mean at the end of training."""

    def __init__(self, trainer: ConsensusTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        """Workers part."""
        self._trainer.workers_are_equal = False

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        """Workers are equal from now on."""
        self._trainer.accelerator.synchronize()
        self._trainer.workers_are_equal = True


class _StopTogether(JITCheckpointCallback):
    """Saves after SIGTERM at one step of all ranks, that of a round: each hears it at its own."""

    def __init__(self, alone: JITCheckpointCallback) -> None:
        super().__init__()
        self.trainer, self.jit_manager = alone.trainer, alone.jit_manager
        self._rounds = 0

    def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """Wait for a round."""

    on_step_begin = on_epoch_end = on_pre_optimizer_step

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        """Ask after a round whether any rank was told to stop."""
        (prepared,) = self.trainer.accelerator._optimizers
        optimizer, manager = prepared.optimizer, self.jit_manager
        if optimizer.transport.size > 1:
            if optimizer.rounds == self._rounds:
                return
            self._rounds = optimizer.rounds
            if not optimizer.mean_of(manager.is_checkpoint_requested):
                return
            manager.is_checkpoint_requested = True
        super().on_step_end(*args, **kwargs)
