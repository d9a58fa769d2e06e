"""Connects a ``ConsensusOptimizer`` to the exchange of gradients in ``gradient_sync/``.

- ``steps``: what the optimizer does before and after an update, the sibling of ``Rounds``.
- ``start``: gives all ranks the first weights of rank 0.
- ``state``: makes the workers' optimizers identical after a method with local steps.
"""
