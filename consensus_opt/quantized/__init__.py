"""``quantized_gradients()``: identical workers that send their gradients in 4 or 8 bits.

A node averages a bucket of gradients in full precision. Each of its ranks then quantizes one shard,
and exchanges it with its counterparts on the other nodes. All ranks decode the same bytes, so they
hold bitwise identical gradients. ``_reference`` has this in plain arithmetic. From the top down:

- ``_steps``: the sibling of ``Rounds`` that an optimizer holds. Nothing below needs an optimizer.
- ``_identical``: makes the workers identical after another method.
- ``_ddp`` and ``_buckets``: take the gradients from DDP, and from Horovod, MPI, FSDP and DeepSpeed.
- ``_exchange``: the messages of one bucket.
- ``_stages``: the threads and streams on which they run beside the backward pass.
- ``_layout``: which rank sends which blocks, and which node averages them.
- ``_residuals``: the error feedback, which outlasts a change of the buckets.
- ``_codec``: the quantizer in plain operations; ``_self_check`` chooses a faster one that gives
  bitwise identical results.
"""
