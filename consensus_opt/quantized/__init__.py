"""``quantized_gradients()``: identical workers that send their gradients in 2, 4 or 8 bits.

A node averages a bucket of gradients in full precision. Each of its ranks then quantizes one shard,
and exchanges it with its counterparts on the other nodes. All ranks decode the same bytes, so they
hold bitwise identical gradients. ``_reference`` has this in plain arithmetic. From the top down:

- ``_steps``: the sibling of ``Rounds`` that an optimizer holds.
- ``_identical``: makes the workers identical after another method.
- ``_hook``: the public ``quantized_hook`` for DDP. Neither it nor the modules below need a
  ``Keeper``.
- ``_limits``: rejects the jobs in which the method cannot work.
- ``_records``: the record of each step, for the log and for telemetry.
- ``_ddp`` and ``_buckets``: take the gradients from DDP, and from Horovod, MPI, FSDP and DeepSpeed.
- ``_comparison``: checks from time to time that the workers are identical. It sends the
  ``_checksums`` of the parameters, in which ``_differences`` finds the workers that differ.
  ``_checker`` connects it to the optimizer or the hook.
- ``_exchange``: starts and counts the buckets, and saves their residuals.
- ``_messages``: encodes, sends, averages and decodes one bucket; ``_exact`` all-reduces it.
- ``_stages``: the threads and streams on which that runs beside the backward pass.
- ``_layout``: which rank sends which blocks, and which node averages them.
- ``_partition``: cuts a gradient so that its column scales take few bytes.
- ``_residuals``: the error feedback, which outlasts a change of the buckets.
- ``_self_check``: chooses the fastest codec whose results are bitwise those of ``_codec``.
- ``_cpu_codec``, and ``_fused`` with ``_kernels``: the codec in C for a CPU, and in Triton.
- ``_codec``: the quantizer in plain operations, with ``_chunks``, ``_headers`` and ``_tables``.
- ``_columns``: the column scales, which let small gradients survive beside large ones.
"""
