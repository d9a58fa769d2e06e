"""``ConsensusOptimizer``, the ``torch.optim.Optimizer`` that a script holds, and its parts."""

from consensus_opt.optimizer.consensus_optimizer import ConsensusOptimizer
from consensus_opt.optimizer.mean_model.batch_norm import Recompute
from consensus_opt.optimizer.state_dicts import KEY

__all__ = ["KEY", "ConsensusOptimizer", "Recompute"]
