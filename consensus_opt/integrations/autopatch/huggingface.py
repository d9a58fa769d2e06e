"""Makes Hugging Face's own Trainer and Accelerator follow the ``"consensus"`` block of DeepSpeed.

``deepspeed.initialize`` reads the block, but the frameworks would still evaluate and export one
worker's model. So this module wraps the function with which each framework initializes DeepSpeed.
If the configuration has the block, the object is converted to this package's subclass.
"""

import sys
from typing import TYPE_CHECKING, Any
from warnings import warn

from consensus_opt.engines.deepspeed.block import BLOCK, deepspeed_config
from consensus_opt.patching import after_import, require, wrap

if TYPE_CHECKING:
    from collections.abc import Callable


def _wrap_accelerator(module: Any) -> None:
    if hasattr(module, "Accelerator"):
        wrap(module.Accelerator, "__init__", _check_plugins)
        if hasattr(module.Accelerator, "_prepare_deepspeed"):  # otherwise _check_plugins raises
            wrap(module.Accelerator, "_prepare_deepspeed", _prepare)


def _prepare(original: Callable[..., Any], accelerator: Any, *args: Any, **kwargs: Any) -> Any:
    if deepspeed_config(accelerator).get(BLOCK) is not None:
        from consensus_opt.integrations.accelerate import Accelerator

        if not isinstance(accelerator, Accelerator):
            Accelerator.adopt(accelerator, None)
            return accelerator._prepare_deepspeed(*args, **kwargs)
    return original(accelerator, *args, **kwargs)


def _check_plugins(
    construct: Callable[..., None], accelerator: Any, *args: Any, **kwargs: Any
) -> None:
    """Raise if the block is in use and a patch is missing; warn if Accelerate ignores the block."""
    construct(accelerator, *args, **kwargs)
    given = getattr(kwargs.get("deepspeed_plugin"), "deepspeed_config", {})
    if deepspeed_config(accelerator).get(BLOCK) is not None:
        require("accelerate", sys.modules["accelerate"].Accelerator, "_prepare_deepspeed")
        if "transformers.trainer" in sys.modules:
            require("transformers", sys.modules["transformers.trainer"], "deepspeed_init")
    elif BLOCK in given and not deepspeed_config(accelerator):
        warn(
            f"Accelerate runs without DeepSpeed ({accelerator.distributed_type.value}), so the "
            f"{BLOCK!r} block is not read; remove cpu=True, and start with a launcher",
            stacklevel=3,
        )


def _wrap_trainer(module: Any) -> None:
    if hasattr(module, "deepspeed_init"):  # otherwise _check_plugins raises
        wrap(module, "deepspeed_init", _deepspeed_init)


def _deepspeed_init(original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
    if deepspeed_config(trainer.accelerator).get(BLOCK) is not None:
        from consensus_opt.integrations.huggingface import adopt

        adopt(trainer)
    return original(trainer, *args, **kwargs)


after_import("accelerate.accelerator", _wrap_accelerator)
after_import("transformers.trainer", _wrap_trainer)
