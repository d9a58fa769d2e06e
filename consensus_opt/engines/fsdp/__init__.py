"""The adapter of FSDP2: ``fully_shard`` works inside a replica, and the method between replicas.

- ``optimizer``: makes the ConsensusOptimizer of a sharded replica.
- ``gradients``: hands the shards of the gradients to the exchange.
- ``checkpoints``: saves and loads all replicas, each in one of the ``replica_folders``.
"""
