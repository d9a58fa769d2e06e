"""The exchange of quantized gradients between nodes whose workers stay identical.

A node averages a bucket of gradients in full precision. Each of its ranks then quantizes one shard,
and exchanges it with its counterparts on the other nodes. All ranks decode the same bytes, so they
hold bitwise identical gradients. From the top down:

- ``exchange``: the messages of one bucket.
- ``stages``: the threads and streams on which they run beside the backward pass.
- ``layout``: which rank sends which blocks, and which node averages them.
- ``residuals``: the error feedback, which outlasts a change of the buckets.
- ``codec``: the quantizer; ``self_check`` chooses between it and ``fused``, which launches
  the Triton of ``_kernels``.
"""
