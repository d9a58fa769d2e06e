"""The comparison that `make run` shows."""
