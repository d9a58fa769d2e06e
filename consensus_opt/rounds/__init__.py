"""Rounds: agree, plan, transfer, apply. Begin with ``rounds.py``; ``docs/design.md`` has a map."""
