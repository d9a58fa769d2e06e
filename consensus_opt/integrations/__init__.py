"""Adapters for trainers: DeepSpeed, Horovod, Accelerate, Hugging Face's Trainer, Lightning, FSDP2.

``ddp``, ``environment``, ``horovod_transport``, ``mpi`` and ``torch_distributed`` are the public
paths of what :mod:`consensus_opt.backends` implements.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    """Import an adapter when it is first named, because each needs another library."""
    if not name.isidentifier() or name.startswith("_") or find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
