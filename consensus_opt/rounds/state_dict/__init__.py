"""The state of rounds in a checkpoint: its ``format`` and its ``keys``."""
