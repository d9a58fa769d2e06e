"""``quantized_gradients()``: identical workers that send their gradients in 2, 4 or 8 bits.

A node averages a bucket of gradients in full precision. Each of its ranks then quantizes one shard,
and exchanges it with its counterparts on the other nodes. All ranks decode the same bytes, so they
hold bitwise identical gradients. ``reference`` has this in plain arithmetic. From the top down:

- ``steps``: the sibling of ``Rounds`` that an optimizer holds.
- ``identical``: makes the workers identical after another method.
- ``hook``: the public ``quantized_hook`` for DDP. Neither it nor the modules below need a
  ``Keeper``.
- ``limits``: rejects the jobs in which the method cannot work.
- ``records``: the record of each step, for the log and for telemetry.
- ``ddp`` and ``buckets``: take the gradients from DDP, and from Horovod, MPI, FSDP and DeepSpeed.
- ``comparison``: checks from time to time that the workers are identical. It sends the
  ``checksums`` of the parameters, in which ``differences`` finds the workers that differ.
  ``checker`` connects it to the optimizer or the hook.
- ``exchange``: starts and counts the buckets, and saves their residuals.
- ``link``: probes the link, for ``auto/`` and ``low_rank/``, which have exchanges of their own.
- ``messages``: encodes, sends, averages and decodes one bucket; ``exact`` all-reduces it.
- ``stages``: the threads and streams on which that runs beside the backward pass.
- ``layout``: which rank sends which blocks, and which node averages them.
- ``partition``: cuts a gradient so that its column scales take few bytes.
- ``residuals``: the error feedback, which outlasts a change of the buckets.
- ``routes/``: which ranks average gradients, under DDP, Horovod and MPI.

The quantizer itself is in ``compression/gradients/``.
"""
