"""Makes DeepSpeed's own ``initialize`` read the ``"consensus"`` block.

DeepSpeed ignores keys that it does not know, and frameworks call ``deepspeed.initialize`` where a
script cannot change the import. So importing ``consensus_opt`` wraps that function: at once if
DeepSpeed is imported, and otherwise when it is. A call without the block is passed on unchanged.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from consensus_opt.integrations import deepspeed_block


class _Finder:
    """Lets the other finders find DeepSpeed, and wraps it after its module has run."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != "deepspeed":
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = (
                finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            )
            if spec is not None:
                spec.loader = spec.loader and _Loader(spec.loader)
                found: ModuleSpec = spec
                return found
        return None


class _Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _wrap(module)


def _wrap(deepspeed: Any) -> None:
    if not inspect.isfunction(getattr(deepspeed, "initialize", None)):  # a namesake of DeepSpeed
        return
    original = deepspeed.initialize

    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        if not deepspeed_block.is_given(given):
            return original(*args, **kwargs)
        from consensus_opt.integrations.deepspeed import start

        return start(given)

    for module in list(sys.modules.values()):  # also after "from deepspeed import initialize"
        if type(module) is ModuleType and vars(module).get("initialize") is original:
            vars(module)["initialize"] = initialize
    _warn_of_unread_blocks(deepspeed.DeepSpeedEngine)


def _warn_of_unread_blocks(engine_class: Any) -> None:
    """Warn of a block that reaches an engine: the adapter removes a block that it has read."""
    construct = engine_class.__init__

    @functools.wraps(construct)
    def checked(engine: Any, *args: Any, **kwargs: Any) -> None:
        construct(engine, *args, **kwargs)
        for key in deepspeed_block.similar_keys(engine._config._param_dict):
            warnings.warn(
                f"the block {key!r} of the DeepSpeed configuration was not read, so gradients are "
                'averaged in every step; name it "consensus", and make the engine with '
                "deepspeed.initialize(...) after 'import consensus_opt'",
                stacklevel=2,
            )

    engine_class.__init__ = checked


if "deepspeed" in sys.modules:
    _wrap(sys.modules["deepspeed"])
else:
    sys.meta_path.insert(0, _Finder())
