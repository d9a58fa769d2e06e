"""Makes Hugging Face's own Trainer and Accelerator follow the ``"consensus"`` block of DeepSpeed.

``deepspeed.initialize`` reads the block, but the frameworks would still evaluate and export one
worker's model. So this module wraps the function with which each framework initializes DeepSpeed.
If the configuration has the block, the object is converted to this package's subclass.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from consensus_opt._log import warn
from consensus_opt.integrations.autopatch.block import BLOCK, deepspeed_config
from consensus_opt.patching import after_import, require


def _wrap_accelerator(module: Any) -> None:
    if not hasattr(module, "Accelerator"):
        return
    _check_plugins(module.Accelerator)
    if (original := getattr(module.Accelerator, "_prepare_deepspeed", None)) is None:
        return

    @functools.wraps(original)
    def prepare(accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        if deepspeed_config(accelerator).get(BLOCK) is not None:
            from consensus_opt.integrations.accelerate import Accelerator

            if not isinstance(accelerator, Accelerator):
                Accelerator.adopt(accelerator, None)
                return accelerator._prepare_deepspeed(*args, **kwargs)
        return original(accelerator, *args, **kwargs)

    module.Accelerator._prepare_deepspeed = prepare


def _check_plugins(accelerator_class: Any) -> None:
    """Raise if the block is in use and a patch is missing; warn if Accelerate ignores the block."""
    construct = accelerator_class.__init__

    @functools.wraps(construct)
    def checked(accelerator: Any, *args: Any, **kwargs: Any) -> None:
        construct(accelerator, *args, **kwargs)
        given = getattr(kwargs.get("deepspeed_plugin"), "deepspeed_config", {})
        if deepspeed_config(accelerator).get(BLOCK) is not None:
            require("accelerate", accelerator_class, "_prepare_deepspeed")
            if "transformers.trainer" in sys.modules:
                require("transformers", sys.modules["transformers.trainer"], "deepspeed_init")
        elif BLOCK in given and not deepspeed_config(accelerator):
            warn(
                f"Accelerate runs without DeepSpeed ({accelerator.distributed_type.value}), so the "
                f"{BLOCK!r} block is not read; remove cpu=True, and start with a launcher",
                stacklevel=2,
            )

    accelerator_class.__init__ = checked


def _wrap_trainer(module: Any) -> None:
    if (original := getattr(module, "deepspeed_init", None)) is None:  # _check_plugins raises
        return

    @functools.wraps(original)
    def deepspeed_init(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if deepspeed_config(trainer.accelerator).get(BLOCK) is not None:
            from consensus_opt.integrations.huggingface import adopt

            adopt(trainer)
        return original(trainer, *args, **kwargs)

    module.deepspeed_init = deepspeed_init


after_import("accelerate.accelerator", _wrap_accelerator)
after_import("transformers.trainer", _wrap_trainer)
