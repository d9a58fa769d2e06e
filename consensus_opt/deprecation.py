"""Names of earlier releases keep working, and a ``DeprecationWarning`` names their successors.

A module that a name has left ends with ``__getattr__ = moved(__name__, old="new.module.name")``.
That serves imports, pickles and the method names of DeepSpeed configurations, which all use
``getattr``. A replaced argument stays in the signature, from which DeepSpeed's keys are read, and
its function calls :func:`warn_replaced`.
"""

from __future__ import annotations

import pkgutil
import warnings
from collections.abc import Callable


def warn_replaced(old: str, new: str) -> None:
    """Warn the code that called the calling function."""
    warnings.warn(f"{old} is deprecated; write {new}", DeprecationWarning, stacklevel=3)


def moved(module: str, /, **paths: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for ``module`` that finds each old name at its new dotted path."""

    def find(name: str) -> object:
        if name not in paths:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn_replaced(f"{module}.{name}", paths[name])
        return pkgutil.resolve_name(paths[name])

    return find
