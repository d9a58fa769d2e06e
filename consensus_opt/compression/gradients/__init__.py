"""The quantizer of gradients, in three implementations with bitwise equal results.

- ``codec``: in plain operations, with ``chunks``, ``headers`` and ``tables``.
- ``cpu_codec``, and ``fused`` with ``kernels``: in C for a CPU, and in Triton for a GPU.
- ``self_check``: chooses the fastest whose results are those of ``codec``.
- ``columns``: the column scales, which let small gradients survive beside large ones.

Only the payload of a decoded NaN may differ, and ``sums``, whose terms have no fixed order.
"""
