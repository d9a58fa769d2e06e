"""Study: the accuracy that a bounded consensus distance gives back to a ring."""
