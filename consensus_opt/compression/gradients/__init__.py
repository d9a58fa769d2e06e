"""The quantizer of gradients, in three implementations with bitwise equal results.

A *block* of 64 values is sent as 64 small integers, the *codes*, and one scale. A *level* is the
difference between the values of two neighbouring codes. A *run* is a part of one gradient that is
cut into blocks, and a *message* holds the blocks of several runs.

- ``codec``: defines the format, and implements it in plain torch operations, with the help of
  ``chunks``, ``headers`` and ``tables``.
- ``cpu_codec``: implements it in C, for a CPU.
- ``fused`` and ``kernels``: implement it in Triton, for a GPU.
- ``self_check``: chooses the fastest implementation whose results equal those of ``codec``.
- ``columns``: defines the column scales, which let small gradients survive beside large ones.
- ``low_rank/``: has the arithmetic of low-rank gradients.

Only two results may differ between the implementations: the payload bits of a decoded NaN, and the
measured squared norms ``sums``, whose terms have no fixed order.
"""
