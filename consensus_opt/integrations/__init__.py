"""What a script imports to use a method with its library or framework.

``accelerate``, ``huggingface`` and ``lightning`` have subclasses that switch on the patches of the
prefix (``consensus-opt run``, in ``prefix/``). ``autopatch/`` has everything that
``import consensus_opt`` changes in other libraries. The other modules give public names to the
adapters in ``engines/`` and to the transports in ``backends/``.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    """Import a module of this package on first use, because each needs a different library."""
    if not name.isidentifier() or name.startswith("_") or find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
