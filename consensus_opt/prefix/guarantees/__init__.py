"""Gives an unedited script with local steps what DistributedDataParallel guarantees to it.

Such a script relies on equal weights, gradients and buffers. Two classes connect the parts, for all
engines: ``ScriptHooks`` sees what the script does, and a ``Supervisor`` surrounds each step.

===========================================  ====================================================
guarantee                                    files
===========================================  ====================================================
All ranks read one model.                    ``calls.py``, ``passes.py`` and ``touches.py`` see a
                                             use; ``common_model.py``, ``habits.py``,
                                             ``writes.py`` and ``statistics.py`` serve it
All ranks get the same gradient norm.        ``norms.py``
All ranks skip a bad step together.          ``bad_steps.py``
Buffers get rank 0's values.                 ``buffers.py``
What needs averaged gradients gets them.     ``obstacles.py``, ``averages.py`` and
                                             ``collectives.py`` find it; ``fall_back.py`` acts
===========================================  ====================================================

The ranks agree through ``channel.py``, whose messages no healthy step waits for.
"""
