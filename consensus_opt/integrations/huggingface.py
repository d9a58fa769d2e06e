"""Hugging Face Trainer: a ``Trainer`` whose workers average parameters, not gradients.

What a user changes is the class and one argument::

    trainer = ConsensusTrainer(model, args, train_dataset=data, method=dppf(period=4))

Evaluation, prediction and saved models are of the mean model; checkpoints hold each worker's own
state beside it; after ``train()`` all workers are equal to their mean. Where Trainer saves on
SIGTERM (``enable_jit_checkpoint``), all ranks do after the next round. To add this to another
Trainer: ``class Mine(ConsensusTrainer, Seq2SeqTrainer): pass``.

With ``deepspeed=`` the method may stand in the configuration's ``"consensus"`` block instead; a
plain Trainer then becomes one of this class when it sets DeepSpeed up (``huggingface_hook``).

For language models set ``average_tokens_across_devices=False``: with it, Trainer counts tokens over
all workers, who then wait for each other in each step.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from consensus_opt.checkpoint.files import allowing_numpy
from consensus_opt.integrations.autopatch.block import BLOCK, at, deepspeed_config
from consensus_opt.methods import Method

try:
    from transformers import PreTrainedModel, Trainer, TrainerCallback
    from transformers.trainer import _is_peft_model
    from transformers.trainer_jit_checkpoint import JITCheckpointCallback

    from consensus_opt.integrations.accelerate import Accelerator, extend
except ImportError as error:
    raise ImportError(
        "consensus_opt.integrations.huggingface needs transformers and Accelerate; write pip "
        "install 'consensus-opt[huggingface]'"
    ) from error


class ConsensusTrainer(Trainer):
    """A ``transformers.Trainer`` for workers that take local steps.

    Args:
        *args: Trainer's own.
        method: What the workers do, for example ``dppf(period=4)``. Leave it out where a DeepSpeed
            configuration has the ``"consensus"`` block.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": 8}``;
            ``total_steps`` is Trainer's number of steps unless it is given.
        **kwargs: Trainer's own.
    """

    accelerator: Accelerator
    model_wrapped: Any
    workers_are_equal: bool = False

    def __init__(
        self,
        *args: Any,
        method: Method | None = None,
        consensus: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self._method, self._consensus = method, dict(consensus or {})
        super().__init__(*args, **kwargs)
        self._add_consensus_callbacks()

    def _add_consensus_callbacks(self) -> None:
        self.callback_handler.callbacks.insert(0, _BeginAndEnd(self))  # others may export then
        alone = self.pop_callback(JITCheckpointCallback)
        if alone is not None:
            self.add_callback(_StopTogether(alone))

    def create_accelerator_and_postprocess(self) -> None:
        """Let Trainer make its Accelerator, and make that one of ours."""
        super().create_accelerator_and_postprocess()
        Accelerator.adopt(self.accelerator, self._method, self._consensus)

    def _wrap_model(self, model: Any, training: bool = True, *args: Any, **kwargs: Any) -> Any:
        """Prepare a model that an earlier call left compiled or in DDP; Trainer would skip it."""
        if training and model is not self.model and not self.is_deepspeed_enabled:
            model = self.accelerator.prepare_model(model)
        return super()._wrap_model(model, training, *args, **kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate or predict with the mean model."""
        with self.accelerator.averaged():  # in it, Trainer's own optimizer.eval() changes nothing
            return super().evaluation_loop(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean model; collective until training has ended, rank 0 writes."""
        as_it_is = self.workers_are_equal or self._saves_shards()
        with nullcontext() if as_it_is else self.accelerator.averaged():
            super().save_model(*args, **kwargs)

    def _saves_shards(self) -> bool:
        """Return whether ``save_model`` writes DeepSpeed's checkpoint in place of a model."""
        engine = self.deepspeed
        if engine is None or engine.zero_optimization_stage() < 3:
            return False
        return not (engine.zero_gather_16bit_weights_on_model_save() or _is_peft_model(self.model))

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        self.accelerator._save_all_workers(output_dir)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        with allowing_numpy():
            super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            load_mean = partial(self._load_renamed, checkpoint)
            self.accelerator.load_workers(checkpoint, load_mean=load_mean)

    def _load_best_model(self) -> None:
        """Load the best mean; DeepSpeed loads its workers, which the end of training averages."""
        super()._load_best_model()
        if not self.is_deepspeed_enabled:
            self._load_renamed(self.state.best_model_checkpoint)
            for optimizer in self.accelerator.consensus_optimizers:
                optimizer.reset_memory()

    def _load_renamed(self, checkpoint: str | None) -> None:
        """Load the mean again: Trainer leaves out weights whose names transformers changes."""
        model = self.accelerator.unwrap_model(self.model, keep_torch_compile=False)
        adapter = getattr(model, "_hf_peft_config_loaded", False)
        if isinstance(model, PreTrainedModel) and not adapter:
            mean = type(model).from_pretrained(checkpoint).state_dict()
            own = model.state_dict()  # its head may be another than that of its configuration
            found = {k: v for k, v in mean.items() if k in own and own[k].shape == v.shape}
            model.load_state_dict(found, strict=False)


def adopt(trainer: Any) -> None:
    """Turn a Trainer whose DeepSpeed configuration has the block into a ConsensusTrainer."""
    if not isinstance(trainer, ConsensusTrainer):
        extend(trainer, ConsensusTrainer)
        trainer._method, trainer._consensus = None, {}
        Accelerator.adopt(trainer.accelerator, None)
        trainer._add_consensus_callbacks()


class _BeginAndEnd(TrainerCallback):
    """Tells the method how long training is, and makes all workers equal at its end."""

    def __init__(self, trainer: ConsensusTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, *more: Any, **kwargs: Any) -> None:
        """Set ``total_steps`` unless the user has; the clock counts earlier trainings too."""
        accelerator, self._trainer.workers_are_equal = self._trainer.accelerator, False
        written = at(deepspeed_config(accelerator), f"{BLOCK}.total_steps")
        if "total_steps" in accelerator.consensus or written not in (None, "auto"):
            return
        for optimizer in accelerator._optimizers:
            if getattr(optimizer, "_wrapped_by_us", False) and state.max_steps > 0:
                earlier = max(0, optimizer.clock - state.global_step)
                optimizer.total_steps = earlier + state.max_steps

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
        accelerator, manager = self.trainer.accelerator, self.jit_manager
        for optimizer in accelerator.consensus_optimizers:
            if optimizer.transport.size > 1 and optimizer.rounds == self._rounds:
                return
            self._rounds = optimizer.rounds
        told = torch.tensor(float(manager.is_checkpoint_requested), device=accelerator.device)
        if accelerator.reduce(told, "sum"):
            manager.is_checkpoint_requested = True
            super().on_step_end(*args, **kwargs)
