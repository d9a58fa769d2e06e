"""Records, log lines and warnings. No result of training depends on this package."""

from consensus_opt.deprecation import moved

__getattr__ = moved(__name__)
