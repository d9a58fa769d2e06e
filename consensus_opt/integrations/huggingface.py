"""Hugging Face Trainer with a consensus method.

Its ``Accelerator`` switches on the code of ``consensus-opt run``. If the DeepSpeed configuration of
a plain Trainer has a ``"consensus"`` block, ``autopatch/`` turns it into a ``ConsensusTrainer``.
"""

from collections.abc import Mapping
from typing import Any

from consensus_opt.integrations.accelerate import Accelerator, averaged, extend
from consensus_opt.integrations.from_json import MethodLike
from consensus_opt.patching import importing, patched, require
from consensus_opt.prefix.frameworks.huggingface import load_renamed

with importing("transformers", "pip install 'consensus-opt[huggingface]'"):
    from transformers import PreTrainedModel, Trainer, TrainerCallback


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
        self._join_callbacks()

    def _join_callbacks(self) -> None:
        self.callback_handler.consensus_job = self.accelerator.consensus_job
        self.callback_handler.callbacks.insert(0, _LogSummary(self))

    def create_accelerator_and_postprocess(self) -> None:
        """Let Trainer create its Accelerator, then convert that to this package's subclass."""
        super().create_accelerator_and_postprocess()
        args = self.args
        if args.use_cpu and not self._is_sharded and args.ddp_timeout != type(args).ddp_timeout:
            self._consensus.setdefault("timeout", args.ddp_timeout)  # transformers drops it on CPUs
        Accelerator.adopt(self.accelerator, self._method, self._consensus)
        if hasattr(self, "callback_handler"):  # a search for hyperparameters makes a new one
            self.callback_handler.consensus_job = self.accelerator.consensus_job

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
        """Evaluate or predict with the exact mean, or with a schedule-free optimizer's weights."""
        needing_mean = [
            optimizer
            for optimizer in self.accelerator.consensus_optimizers
            if not optimizer.workers.own.are_identical or optimizer.mean_model.has_modes
        ]
        # Trainer calls optimizer.eval(), which would average the buffers of identical workers too.
        with averaged(needing_mean), patched(self.optimizer, eval=lambda: None):
            return super().evaluation_loop(*args, **kwargs)

    def _load_best_model(self) -> None:
        """Load the best checkpoint's mean model.

        Under DeepSpeed each worker loads its own weights instead, and the end of the loop averages
        them.
        """
        super()._load_best_model()
        if not self._is_sharded:
            load_renamed(self, str(self.state.best_model_checkpoint))


def _require_overridden() -> None:
    """Raise if transformers lacks a name that we override or use.

    An override that Trainer no longer calls would silently lose the workers' state.
    """
    require("transformers", Trainer, "_save_optimizer_and_scheduler _load_optimizer_and_scheduler")
    require("transformers", Trainer, "create_accelerator_and_postprocess _wrap_model")
    require("transformers", Trainer, "evaluation_loop _load_best_model")
    require("transformers", PreTrainedModel, "_hf_peft_config_loaded")


def adopt(trainer: Any) -> None:
    """Turn a Trainer whose DeepSpeed configuration has the block into a ConsensusTrainer."""
    if not isinstance(trainer, ConsensusTrainer):
        _require_overridden()
        extend(trainer, ConsensusTrainer)
        trainer._method = None
        trainer._consensus = {}
        Accelerator.adopt(trainer.accelerator, None)
        trainer._join_callbacks()


class _LogSummary(TrainerCallback):
    """Logs the summary when training ends, and not only when the process does."""

    def __init__(self, trainer: ConsensusTrainer) -> None:
        self._trainer = trainer

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        for optimizer in self._trainer.accelerator.consensus_optimizers:
            optimizer.log_summary()
