"""Chooses how a message advises: with an edit of the script, or with a flag of the prefix.

Users of ``consensus-opt run`` do not edit their scripts, and hold no optimizer of ours.
"""

import threading
from warnings import warn

UNDER_PREFIX = threading.Event()
"""It is set by ``consensus-opt run``, and cleared if the script has its own method."""
DIVERGING_RANKS = (
    "With local steps the workers differ, so ranks that branch on their own gradients (to skip "
    "step() above a threshold) or on their own validation result can wait for each other. Turn "
    "that off with the application's flags, or write --method auto"
)


def advice(edit: str, flag: str = "") -> str:
    """Return the advice that this user can follow."""
    return flag if UNDER_PREFIX.is_set() else edit


def as_flag(name: str, value: object) -> str:
    """Return how ``consensus-opt run`` sets an option of the optimizer or of its method."""
    if name == "total_steps":
        return f"--total-steps {value}"
    if name == "replica_size":
        return f"--replica-size {'N' if value == 'node' else value}"
    return f"{name}={value!r} in --method"


class WarnOnce:
    """Gives a warning only the first time that its subject comes up."""

    def __init__(self) -> None:
        self._subjects: set[str] = set()

    def __call__(self, subject: str, text: str) -> None:
        if subject not in self._subjects:
            self._subjects.add(subject)
            warn(text, stacklevel=3)
