"""What the user holds: a ``torch.optim.Optimizer`` that now and then makes a round."""

from consensus_opt.optimizer.consensus_optimizer import ConsensusOptimizer
from consensus_opt.optimizer.mean_model.batch_norm import Recompute
from consensus_opt.optimizer.state_dicts import KEY

__all__ = ["KEY", "ConsensusOptimizer", "Recompute"]
