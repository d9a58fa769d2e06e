"""Tools to change other libraries."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import FrameType
from typing import Any


@contextmanager
def patched(target: Any, **attributes: Any) -> Iterator[None]:
    """Set those of the attributes that the target has, for the time of the block."""
    before = {name: getattr(target, name) for name in attributes if hasattr(target, name)}
    for name in before:
        setattr(target, name, attributes[name])
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)


def find_caller(matches: Callable[[FrameType], bool]) -> FrameType | None:
    """Return the innermost caller that matches: some libraries do not say why they call a step."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and not matches(frame):
        frame = frame.f_back
    return frame


def after_import(name: str, callback: Callable[[Any], None]) -> None:
    """Call ``callback(module)`` now if the module is imported, and otherwise when it is."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, callback))


class _Finder:
    """Lets the other finders find the module, and wraps its loader."""

    def __init__(self, name: str, callback: Callable[[Any], None]) -> None:
        self._name, self._callback = name, callback

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = (
                finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            )
            if spec is not None:
                spec.loader = spec.loader and _Loader(spec.loader, self._callback)
                found: ModuleSpec = spec
                return found
        return None


class _Loader:
    def __init__(self, loader: Any, callback: Callable[[Any], None]) -> None:
        self._loader, self._callback = loader, callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._callback(module)
