"""How well `auto()` tells data that differ, on simulated workers."""
