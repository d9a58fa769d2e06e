"""The adapter of DeepSpeed's engine, at every ZeRO stage.

Each worker is a replica of the model on one or several ranks. An ``mpu`` (the object through which
DeepSpeed asks for its process groups) limits the data-parallel group to these ranks, so that they
train independently of other workers at every ZeRO stage. Rounds average the fp32 master weights
(the *masters*), each rank its own shard. The model's 16-bit weights are then rebuilt from the
masters, as after an optimizer step. A step that the engine skips (an overflow in fp16) counts too,
because the other workers take part in the round regardless (contract C4).

Begin with ``start``, which makes such an engine in this order:

1. ``block`` reads the method from the *block*, which is the ``"consensus"`` entry of the
   configuration. ``config`` and ``needs`` refuse what cannot work, and ``library`` checks
   DeepSpeed's version.
2. ``replica`` confines the engine to the ranks of one worker.
3. ``optimizer`` is the engine's ConsensusOptimizer. ``engine`` finds its master weights with
   ``partitions``, and ``weight_changes`` notices a script that bypasses them.
4. ``route`` connects ZeRO's gradients to the exchange, in ``gradients`` or ``offloaded_gradients``.
   ``slices``, ``repeats``, ``storage`` and ``gradient_edits`` serve those two.
5. ``checkpoints/`` and ``own_saves`` save and load all workers, and ``patches`` makes the engine's
   other methods speak for the whole job.
"""
