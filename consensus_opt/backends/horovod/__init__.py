"""Horovod as a backend. Only ``guards`` can be imported without Horovod.

- ``transport``: sends through Horovod's own collectives.
- ``gloo``: the default transport, whose gloo groups only meet through Horovod.
- ``guards``: keeps a script's own collective calls from deadlocking with ours.
- ``join``: lets a rank without data answer the others in ``hvd.join()``.
- ``tensors``: leaves out of a broadcast what all ranks have already.
"""
