"""The names that ``optimizer/_change.py`` still takes from here."""

from consensus_opt.methods.description.reading import rebuild
from consensus_opt.methods.description.writing import are_same, describe

__all__ = ["are_same", "describe", "rebuild"]
