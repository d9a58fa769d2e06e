"""The mean model: the average of all workers, swapped in to evaluate or to save (contract C11)."""
