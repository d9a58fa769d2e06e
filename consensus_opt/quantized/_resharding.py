"""Until the exchange imports it from its new place."""

from consensus_opt.migrations.residuals import Resharding

__all__ = ["Resharding"]
