"""How jobs start under a Trainer, Accelerate or Lightning that has dropped a name."""

import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import Trainer

from consensus_opt import controlled_streaming
from consensus_opt.integrations import huggingface, lightning
from tests.frameworks.loops import Net, arguments, data
from tests.support.dropped import without

PREPARE = "accelerate.Accelerator._prepare_deepspeed"
INITIALIZE = "transformers.trainer.deepspeed_init"


def adapters(folder: Path) -> dict[str, Any]:
    """What the import of an adapter, or the construction of its class, raises."""

    def hugging_face() -> None:
        trainer = runpy.run_path(huggingface.__file__)["ConsensusTrainer"]
        trainer(Net(), arguments(folder), None, data(), data(1), method=controlled_streaming())

    def strategies() -> None:
        lightning.ConsensusStrategy(controlled_streaming())

    starts: dict[str, Callable[[], Any]] = {
        "transformers.Trainer._save_optimizer_and_scheduler": hugging_face,
        "transformers.Trainer._load_optimizer_and_scheduler": hugging_face,
        "transformers.integrations.peft.PeftAdapterMixin._hf_peft_config_loaded": hugging_face,
        "lightning.pytorch.strategies.Strategy.load_optimizer_state_dict": strategies,
        "accelerate.Accelerator.register_load_state_pre_hook": lambda: huggingface.ConsensusTrainer(
            Net(), arguments(folder), None, data(), data(1), method=controlled_streaming()
        ),
    }
    return {path: without(path, start) for path, start in starts.items()}


def patches(folder: Path, config: str) -> dict[str, Any]:
    """What a plain Trainer with this DeepSpeed configuration becomes, or raises."""

    def start() -> str:
        given = arguments(folder, deepspeed=config)
        return type(Trainer(Net(), given, None, data(), data(1))).__name__

    return {path: without(path, start) for path in (PREPARE, INITIALIZE)}
