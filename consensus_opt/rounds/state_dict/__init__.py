"""The state of rounds in a checkpoint: its ``format``, its ``keys``, and ``upgrades``."""
