"""What a worker needs under any method, whether it is identical to the others or not.

Begin with ``worker``, the base class of both families of methods. It consists of these parts:

- ``context``: its method, its transports and its parameters.
- ``state``: its clock and what else a checkpoint holds. ``saved_state`` writes that in plain types,
  and ``keys`` tells which parameter a saved value belongs to.
- ``checks``: compares the ranks before each collective call. One ``check`` gathers the headers that
  ``handshake`` defines, and ``alignment`` gives all ranks one order of their tensors.
- ``collectives`` runs such a call, and ``guard`` allows only one at a time.
- ``monitor``: passes the records to telemetry and to ``log/``, which has the lines and the summary.

These modules serve them:

- ``engine``: finds the parameters, the state and the learning rate of an optimizer.
- ``parameters``: gives each tensor a name that is the same on all ranks.
- ``step``: describes one call of ``step()``.
- ``step_timer``: times the steps and the waits, without waiting for a GPU.
- ``finite``: names a worker that has NaN, for which it reads the views in ``searched``.
- ``broadcast``: the meanings of the optimizer's argument of that name.
"""
