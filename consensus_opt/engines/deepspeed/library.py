"""Imports DeepSpeed, checks its version, and initializes its process group."""

import importlib
import re
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor

from consensus_opt.advice import advice
from consensus_opt.engines.deepspeed.block import BLOCK
from consensus_opt.patching import importing
from consensus_opt.transports import plain_values

_INSTALL = "DS_BUILD_OPS=0 pip install --no-build-isolation"


def import_deepspeed() -> Any:
    """Return the module, or raise an ``ImportError`` that says how to install it."""
    with importing("deepspeed", f"{_INSTALL} 'consensus-opt[deepspeed]'"):
        return importlib.import_module("deepspeed")


def check_version() -> None:
    """Raise ``ImportError`` if the installed DeepSpeed is too old for the adapter."""
    version = str(getattr(import_deepspeed(), "__version__", ""))
    minor = re.match(r"0\.(\d+)\.", version)
    if minor and int(minor[1]) < 19:
        user = advice(f"the {BLOCK!r} block", "consensus-opt run")
        raise ImportError(
            f"{user} needs DeepSpeed 0.19 or later, and {version} is installed; "
            f"run {_INSTALL} 'deepspeed>=0.19'"
        )


def init_distributed(arguments: Mapping[str, Any]) -> None:
    """Connect the ranks as ``deepspeed.initialize`` would with these arguments; collective."""
    deepspeed = import_deepspeed()
    backend = deepspeed.get_accelerator().communication_backend_name()
    names = ("distributed_port", "dist_init_required")
    options = {name: arguments[name] for name in names if name in arguments}
    deepspeed.init_distributed(dist_backend=backend, **options)


def device_of_messages() -> str:
    """Return the device whose tensors the job's backend can send."""
    if "cpu:" in dist.get_backend_config():
        return "cpu"
    return str(import_deepspeed().get_accelerator().current_device_name())


def all_gather(value: Any, *kinds: type) -> list[Any]:
    """Return each rank's value, made of plain types and these classes; collective."""

    def gather(own: Tensor) -> Tensor:
        rows = own.new_empty(dist.get_world_size(), len(own), device=device_of_messages())
        dist.all_gather(list(rows), own.to(rows.device))
        return rows

    return plain_values.all_gather(gather, value, *kinds)
