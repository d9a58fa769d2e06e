"""This internal module of 0.3.0 is empty now. It remains so that released paths still import."""
