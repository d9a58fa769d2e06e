"""The mean model: the average of all workers, swapped in to evaluate or to save (contract C11)."""

from consensus_opt.optimizer.mean_model.average import MeanModel

__all__ = ["MeanModel"]
