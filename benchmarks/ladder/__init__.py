"""Times `auto()` against each method on its ladder, in jobs that are drawn at random."""
