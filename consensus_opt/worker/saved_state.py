"""The part of a saved state that all methods have, in plain types (contract C8).

Each family of methods (identical workers, local steps) adds its own state under "history". The keys
of the other family are there too, but empty, so that any method can load any state, and
``torch.distributed.checkpoint`` finds the same keys in every checkpoint.
"""

import json
from warnings import warn

from consensus_opt.methods.description.writing import describe
from consensus_opt.migrations.state_dicts import VERSION, Saved
from consensus_opt.worker.context import Context
from consensus_opt.worker.keys import Keys
from consensus_opt.worker.state import State

PEAK, PEAK_AFTER_RESET = "peak lr", "peak lr after a reset"
"""The keys of ``State.peak_lr``: ``PEAK`` once the present workers have made a round."""
RESIDUALS = "residuals"
"""Only the history of identical workers has this key."""
METHOD = "method"
"""Only the history of a job that has changed its method has this key."""


def common_part(context: Context, state: State, keys: Keys) -> Saved:
    """Return the saved state of a worker that has neither residuals nor any state of rounds."""
    named = {METHOD: describe(context.method)} if context.saves_method else {}
    return {
        "version": VERSION,
        "rounds": state.rounds,
        "exchanges": 0,
        "workers": state.workers,
        "worker": state.worker,
        "clock": state.clock,
        "period": [0, 0.0, 0.0],
        "memory": {PEAK_AFTER_RESET: state.peak_lr} if state.peak_lr else {},
        "moved": keys.save_positions(state.moved),
        "travelling": None,
        "history": {
            "gradients": [0.0, 0.0],
            "loss": [0.0, 0.0],
            **named,
            "compressed": [],
            "compressed by": json.dumps({"compress": None, "mixing": False}),
            "drift": {"rows": None, "recent": [], "largest": 0.0},
            "kept": {},
            "outer": None,
        },
    }


def without_tensors(saved: Saved) -> Saved:
    """Return the part of a saved state that is JSON-serializable."""
    drift = saved["history"]["drift"] | {"rows": None}
    empty: Saved = {"kept": {}, "outer": None, "compressed": [], "drift": drift}
    if RESIDUALS in saved["history"]:
        empty[RESIDUALS] = None
    return saved | {"history": saved["history"] | empty}


def peak_lr_of(saved: Saved) -> float:
    """Return the largest learning rate that the rounds of a saved state have seen."""
    return float(saved["memory"].get(PEAK, saved["memory"].get(PEAK_AFTER_RESET, 0.0)))


def warn_of_loss(what: str, why: str) -> None:
    """Warn that some of the method's state is discarded."""
    warn(f"training goes on without {what}: {why}", stacklevel=2)
