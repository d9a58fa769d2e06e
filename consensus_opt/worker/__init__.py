"""What a worker needs under any method, whether it is identical to the others or not.

A *worker* is one replica of the model: a single rank, or several ranks that train it together.
There are two families of methods. *Identical workers* average compressed gradients in each backward
pass. Under *local steps* each worker updates its own model, and the workers average their
parameters in *rounds*. *Stacked workers* are simulated in one process, as the rows of a leading
dimension of each tensor.

Begin with ``worker``, the base class of both families of methods. It consists of these parts:

- ``context``: its method, its transports and its parameters.
- ``state``: its clock (the number of steps so far) and what else a checkpoint holds.
  ``saved_state`` writes the state in plain types, and ``keys`` tells which parameter a saved value
  belongs to.
- ``checks``: compares the ranks before each collective call. One ``check`` gathers the headers that
  ``handshake`` defines, and ``alignment`` gives all ranks one order of their tensors.
- ``collectives`` runs such a call, and ``guard`` allows only one at a time.
- ``monitor``: passes the records to telemetry and to ``log/``, which has the lines and the summary.

These modules serve them:

- ``engine``: finds the parameters, the state and the learning rate of an optimizer.
- ``parameters``: gives each tensor a name that is the same on all ranks.
- ``step``: describes one call of ``step()``.
- ``step_timer``: times the steps and the waits, without waiting for a GPU.
- ``finite``: names a worker that has NaN. ``searched`` holds the views of the values that it reads.
- ``own_saves``: notices a script that saves one worker's model in place of the mean.
- ``broadcast``: the meanings of ``ConsensusOptimizer(broadcast=...)``.
"""
