"""The names that the strategy for Lightning still takes from here."""

from consensus_opt.integrations.from_json import MethodLike, as_method

__all__ = ["MethodLike", "as_method"]
