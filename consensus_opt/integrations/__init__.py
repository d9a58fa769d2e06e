"""What a script imports to use a method with its library or framework.

``accelerate``, ``huggingface`` and ``lightning`` have subclasses that switch the prefix on, and
``autopatch/`` has all that ``import consensus_opt`` changes in other libraries. The other modules
give the public names of the adapters in ``engines/`` and of the transports in ``backends/``.
"""

from importlib import import_module
from importlib.util import find_spec
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    """Import an adapter when it is first named, because each needs another library."""
    if not name.isidentifier() or name.startswith("_") or find_spec(f"{__name__}.{name}") is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
