"""Jobs that nodes join and leave: what runs where ``CONSENSUS_OPT_STORE`` is set (contract C16).

Users call ``ConsensusOptimizer.steps`` and nothing of this package. From the top down:

- ``workers``: undoes a call that a failure interrupted, repeats it, and admits newcomers.
- ``node``: what an elastic job requires of each node.
- ``description``: what must be identical on all nodes.
- ``transfer``: sends the state to newcomers, a shard from each rank, and checks what arrives.
- ``handover``: what that state is, and how it is loaded.
- ``chain``: passes buckets from worker 0 through the newcomers.
- ``job``: the vote that ends each collective call, and the rendezvous after a failure.
- ``transport``: process groups over the members, which another thread can close.
- ``membership``: the thread that sends heartbeats and reads those of the others.
- ``roster``: the rules that decide who is a member, as pure functions.
- ``store``: the job's keys in the store.
- ``key_values``: the store's server and its connections, on which both sides prove the secret.
- ``secret``: where that secret comes from.
- ``schema``: checks JSON from the store or a peer against a type.
- ``waiter``: makes torch's blocking calls interruptible.

The nodes never unpickle what they receive, and they reject malformed data. Nothing is encrypted.
"""

from consensus_opt.elastic.store import configured_address
from consensus_opt.methods import Method
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.rounds import Rounds
lazy from consensus_opt.elastic.workers import ElasticWorkers


def find_rounds(inventory: Inventory, method: Method) -> Rounds:
    """Return rounds, among the members of an elastic job where the environment names a store."""
    rounds = Rounds(inventory, method)
    if address := configured_address():
        rounds.workers = ElasticWorkers(rounds, address)
    return rounds
