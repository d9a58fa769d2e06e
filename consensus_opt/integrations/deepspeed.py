"""A replacement for ``deepspeed``, whose ``initialize`` reads a ``"consensus"`` block.

Every other name is DeepSpeed's own, so that one changed import is enough.
"""

import importlib
from typing import Any

from consensus_opt.engines.deepspeed.checkpoints.saved_mean import (
    mean_state_dict as mean_state_dict,
)
from consensus_opt.engines.deepspeed.start import consensus_of as consensus_of
from consensus_opt.engines.deepspeed.start import initialize as initialize


def __getattr__(name: str) -> Any:
    is_private = name.startswith("_") and not name.startswith("__")
    if is_private or name == "__path__":  # a probe must not import DeepSpeed
        raise AttributeError(name)
    return getattr(importlib.import_module("deepspeed"), name)
