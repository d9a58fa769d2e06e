"""Horovod as a backend. Only ``guards`` can be imported without Horovod.

- ``transport``: sends through Horovod's own collectives.
- ``gloo``: the default transport. It sends over gloo, and uses Horovod only to connect the ranks.
- ``guards``: keeps a script's own collective calls from deadlocking with ours.
- ``join``: lets a rank without data answer the others in ``hvd.join()``.
- ``tensors``: leaves out of a broadcast the tensors that are already equal on all ranks.
"""
