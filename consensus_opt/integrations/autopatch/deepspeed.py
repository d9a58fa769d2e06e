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
from types import ModuleType
from typing import Any

from consensus_opt.integrations.autopatch import block
from consensus_opt.patching import after_import


def _wrap(deepspeed: Any) -> None:
    if not inspect.isfunction(getattr(deepspeed, "initialize", None)):  # another package's name
        return
    original = deepspeed.initialize

    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        is_lightning = _is_from_lightning(given.get("args"))
        if block.switch is not None and not is_lightning:
            return block.switch(given, functools.partial(original, *args, **kwargs))
        if is_lightning or not block.is_given(given):
            return original(*args, **kwargs)
        from consensus_opt.integrations.deepspeed import start

        return start(given)

    for module in list(sys.modules.values()):  # also after "from deepspeed import initialize"
        if type(module) is ModuleType and vars(module).get("initialize") is original:
            vars(module)["initialize"] = initialize
    _warn_of_unread_blocks(deepspeed.DeepSpeedEngine)


def _is_from_lightning(args: Any) -> bool:
    """Recognize the ``args`` of Lightning's DeepSpeedStrategy, which would validate one worker."""
    is_imported = any(name.endswith("strategies.deepspeed") for name in list(sys.modules))
    return is_imported and set(getattr(args, "__dict__", ())) == {"device_rank"}


def _warn_of_unread_blocks(engine_class: Any) -> None:
    """Warn of a block that reaches an engine: the adapter removes a block that it has read."""
    construct = engine_class.__init__

    @functools.wraps(construct)
    def checked(engine: Any, *args: Any, **kwargs: Any) -> None:
        config = getattr(kwargs.get("config_class"), "_param_dict", kwargs.get("config"))
        for path in block.similar_keys(config):
            warnings.warn(
                f"{path!r} in the DeepSpeed configuration was not read, and has no effect; write "
                'the block at the top level as "consensus": {"method": ...}, and create the engine '
                "with deepspeed.initialize(...) after 'import consensus_opt'; under Lightning use "
                "ConsensusStrategy",
                stacklevel=2,
            )
        construct(engine, *args, **kwargs)

    engine_class.__init__ = checked


after_import("deepspeed", _wrap)
