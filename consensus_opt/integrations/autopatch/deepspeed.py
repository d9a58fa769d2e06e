"""Makes DeepSpeed's own ``initialize`` read the ``"consensus"`` block.

DeepSpeed ignores keys that it does not know, and frameworks call ``deepspeed.initialize`` where a
script cannot change the import. So importing ``consensus_opt`` wraps that function: at once if
DeepSpeed is imported, and otherwise when it is. A call without the block is passed on unchanged.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any
from warnings import warn

from consensus_opt.engines.deepspeed import block
from consensus_opt.patching import after_import, rebind, wrap
lazy from consensus_opt.engines.deepspeed.start import start


def read_block(arguments: dict[str, Any], plain: Callable[[], Any]) -> Any:
    """Give a call with the block to the adapter, and any other to DeepSpeed."""
    try:
        config = block.read_config(arguments)
    except Exception:  # not ours to report: the call goes on to DeepSpeed, of whatever version
        config = {}
    if config.get(block.BLOCK) is None:
        return plain()
    return start(arguments)


def _wrap(deepspeed: Any) -> None:
    original = getattr(deepspeed, "initialize", None)
    if not inspect.isfunction(original):  # another package has that name
        return

    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        plain = functools.partial(original, *args, **kwargs)
        handler = block.handler or read_block
        return plain() if _is_from_lightning(given.get("args")) else handler(given, plain)

    rebind("initialize", original, initialize)
    wrap(deepspeed.DeepSpeedEngine, "__init__", _warn_of_unread_blocks)


def _is_from_lightning(args: Any) -> bool:
    """Recognize the ``args`` of Lightning's DeepSpeedStrategy, whose calls are passed on unchanged.

    With a block, that strategy would validate a single worker's model.
    """
    is_imported = any(name.endswith("strategies.deepspeed") for name in list(sys.modules))
    return is_imported and set(getattr(args, "__dict__", ())) == {"device_rank"}


def _warn_of_unread_blocks(
    construct: Callable[..., None], engine: Any, *args: Any, **kwargs: Any
) -> None:
    """Construct an engine, and warn if its configuration still has something like a block.

    The adapter removes a block that it has read, so any block that is left has no effect.
    """
    config = getattr(kwargs.get("config_class"), "_param_dict", kwargs.get("config"))
    for path in block.similar_keys(config):
        warn(
            f"{path!r} in the DeepSpeed configuration was not read, and has no effect; write the "
            'block at the top level as "consensus": {"method": ...}, and create the engine with '
            "deepspeed.initialize(...) after 'import consensus_opt'; under Lightning use "
            "ConsensusStrategy",
            stacklevel=3,
        )
    construct(engine, *args, **kwargs)


after_import("deepspeed", _wrap)
