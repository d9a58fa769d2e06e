"""Rank, size and rendezvous under any launcher."""

from consensus_opt.backends.launcher import local_rank, place
from consensus_opt.backends.rendezvous import init_process_group

__all__ = ["init_process_group", "local_rank", "place"]
