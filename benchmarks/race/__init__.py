"""The wall-clock time to the final loss of DDP, behind slow links."""
