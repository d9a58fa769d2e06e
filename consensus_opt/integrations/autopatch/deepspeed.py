"""Makes DeepSpeed's own ``initialize`` read the ``"consensus"`` block.

DeepSpeed ignores keys that it does not know, and frameworks call ``deepspeed.initialize`` where a
script cannot change the import. So importing ``consensus_opt`` wraps that function: at once if
DeepSpeed is imported, and otherwise when it is. A call without the block is passed on unchanged.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
import warnings
from types import FrameType, ModuleType
from typing import Any

from consensus_opt.integrations.autopatch import block as deepspeed_block
from consensus_opt.patching import after_import, find_caller


def _wrap(deepspeed: Any) -> None:
    if not inspect.isfunction(getattr(deepspeed, "initialize", None)):  # a namesake of DeepSpeed
        return
    original = deepspeed.initialize

    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        if not deepspeed_block.is_given(given) or find_caller(_is_lightning):
            return original(*args, **kwargs)
        from consensus_opt.integrations.deepspeed import start

        return start(given)

    for module in list(sys.modules.values()):  # also after "from deepspeed import initialize"
        if type(module) is ModuleType and vars(module).get("initialize") is original:
            vars(module)["initialize"] = initialize
    _warn_of_unread_blocks(deepspeed.DeepSpeedEngine)


def _is_lightning(frame: FrameType) -> bool:
    """Lightning's DeepSpeedStrategy would validate single workers: its block stays unread."""
    return bool(re.fullmatch(r".*lightning.*\.deepspeed", frame.f_globals.get("__name__", "")))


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
                "deepspeed.initialize(...) after 'import consensus_opt'; under Lightning use "
                "ConsensusStrategy",
                stacklevel=2,
            )

    engine_class.__init__ = checked


after_import("deepspeed", _wrap)
