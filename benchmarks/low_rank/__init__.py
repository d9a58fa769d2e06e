"""Low-rank messages against signs, on simulated workers."""
