"""Rounds: agree, plan, transfer, apply. Begin with ``rounds.py``; ``docs/design.md`` has a map."""

from consensus_opt.deprecation import moved

__getattr__ = moved(__name__)
