"""Rank, size and rendezvous under any launcher."""

from consensus_opt.backends.launcher import LaunchInfo, Place, local_rank, place, warn_of_idle_tasks
from consensus_opt.backends.rendezvous import init_process_group

__all__ = ["LaunchInfo", "Place", "init_process_group", "local_rank", "place", "warn_of_idle_tasks"]
