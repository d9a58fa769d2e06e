"""Identical workers, which average their gradients exactly, in a few bits, or as thin factors.

A node averages a bucket of gradients in full precision. Each of its ranks then encodes one shard,
and exchanges it with its counterparts on the other nodes. All ranks decode the same bytes, so they
hold bitwise identical gradients. ``reference`` has this in plain arithmetic.

A bucket takes this way from the backward pass to the wire:

1. ``hook`` is DDP's communication hook, and ``ddp`` names the gradients in its bucket. Under
   Horovod, MPI, FSDP and DeepSpeed, ``buckets`` collects the gradients instead.
2. ``exchange`` starts and counts the buckets, and saves their residuals. ``low_rank/`` has an
   exchange that first shortens each bucket, and ``auto/`` one that chooses how it travels.
3. ``messages`` encodes, sends, averages and decodes one bucket; ``exact`` all-reduces it.
4. ``stages`` has the threads and streams on which that runs beside the backward pass.

These modules serve that way:

- ``layout``: which rank sends which blocks, and which node averages them.
- ``partition``: cuts a gradient so that its column scales take few bytes.
- ``residuals``: the error feedback, which outlasts a change of the buckets. ``resharding`` moves
  loaded residuals that an earlier release has cut differently.
- ``comparison``: checks from time to time that the workers are identical. It sends the
  ``checksums`` of the parameters, in which ``differences`` finds the workers that differ.
  ``checker`` connects it to the optimizer or the hook.
- ``records``: the record of each step, for the log and for telemetry.
- ``link``: probes the link, for ``auto/`` and ``low_rank/``.
- ``limits``: rejects the jobs in which these methods cannot work.
- ``routes/``: which ranks average gradients, under DDP, Horovod and MPI.

The arithmetic is in ``compression/gradients/``. A script that wraps its optimizer reaches this
package through ``worker``, for which ``start`` broadcasts the first weights.
"""
