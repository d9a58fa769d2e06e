"""Training methods, as immutable values: timing + average + force + control."""

from consensus_opt.methods.method import Method

__all__ = ["Method"]
