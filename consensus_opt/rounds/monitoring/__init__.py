"""Records, log lines and warnings. No result of training depends on this package."""
