"""Jobs that nodes join and leave: what runs where ``CONSENSUS_OPT_STORE`` is set (contract C16).

Users call ``ConsensusOptimizer.steps`` and nothing of this package. Read ``collectives``, which
repeats an interrupted call, then ``job``, which votes on it, and ``roster`` for who is a member.

The nodes never unpickle what they receive, and they reject malformed data. Nothing is encrypted.
"""

import os

from consensus_opt.backends.launcher import STORE
from consensus_opt.methods import Method
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.worker.parameters import Inventory
lazy from consensus_opt.elastic.collectives import ElasticCollectives


def find_rounds(inventory: Inventory, method: Method) -> Rounds:
    """Return rounds, among the members of an elastic job where the environment names a store."""
    rounds = Rounds(inventory, method)
    if address := os.environ.get(STORE):
        rounds.collectives = ElasticCollectives(rounds, address)
    return rounds
