"""The methods whose workers stay identical, because they average the gradients of every step.

As under DDP, buckets of gradients are averaged during the backward pass. Between the nodes they
travel exactly, quantized to a few bits, or as low-rank factors.

A node first averages a bucket over its own ranks, in full precision. Each rank then encodes a part
of the bucket, and exchanges it with the ranks that have the same index on the other nodes. All
ranks decode the same bytes, so they hold bitwise identical gradients. ``reference`` has this in
plain arithmetic.

These words are used throughout the package:

- A *worker* is a set of ranks with fast links that train one replica, usually a node.
- A rank's *counterparts* are the ranks with the same index in the other workers.
- A *shard* of a bucket is the part that one rank of a worker sends. An attribute ``shards`` means
  something else: the transport between the ranks over which FSDP or ZeRO shards the model.
- A *pass* is a backward pass that averages gradients. A step may have several.
- A *residual* is what compression has dropped from a gradient. It is added to the next gradient
  (error feedback).
- *Stacked workers* are simulated in one process, as the rows of tensors with one more axis.
- A function is *collective* if all ranks must call it, in the same order.

A bucket takes this way from the backward pass to the wire:

1. DDP calls its communication hook: the one in ``hook`` if the script has registered it, and else
   that of ``backends/ddp_hook.py``. Both call ``ddp.BucketHook.average``, which names the gradients
   in the bucket. Under Horovod, MPI, FSDP and DeepSpeed, ``buckets`` collects them instead.
2. ``exchange.Exchange.start`` starts the bucket, and owns the residuals. The subclass in
   ``low_rank/`` first replaces matrices by their factors. The subclass in ``auto/`` chooses between
   exact, 4-bit and low-rank messages.
3. ``messages`` encodes, sends, averages and decodes the bucket; ``exact`` all-reduces it instead.
4. ``stages`` has the threads and streams that do so while the backward pass goes on.
5. The hook of the last bucket waits for all buckets, and DDP copies their means to ``.grad``. That
   hook also waits for a small header in ``comparison``. It then calls ``Exchange.end_pass``, which
   prepares the next pass.

The other modules support these steps:

- ``exchanges``: makes the exchange for a method.
- ``layout``: says which rank sends which values of a bucket, and which node averages them.
- ``partition``: cuts a gradient so that its column scales take few bytes.
- ``residuals``: keeps the residuals, also when DDP rebuilds its buckets. ``resharding`` moves
  loaded residuals that an earlier release has cut differently.
- ``comparison``: checks from time to time that the workers are identical. It sends the
  ``checksums`` of the parameters, in which ``differences`` finds the workers that differ.
  ``checker`` connects it to the optimizer or the hook.
- ``records``: makes the record of each step, for the log and for telemetry.
- ``link``: measures the link between the nodes, for ``auto/`` and ``low_rank/``.
- ``storage``: tells ``low_rank/`` where the weights of a gradient are.
- ``replays``: averages the gradients of a CUDA graph that was captured without our hook.
- ``limits``: rejects the jobs in which these methods cannot work.
- ``routes/``: decides which ranks average gradients, under DDP, Horovod and MPI.

The arithmetic is in ``compression/gradients/``. A script that wraps its optimizer reaches this
package through ``worker``, for which ``start`` broadcasts the first weights.
"""
