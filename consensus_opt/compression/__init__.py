"""All codecs and their kernels.

- ``gradients/``: the quantizer of identical workers, in 2, 4 or 8 bits.
- ``parameters/``: the compressors of rounds, from 16 bits down to signs and low rank.
- ``checksums``: tells whether tensors are equal, in eight bytes.
- ``cpu``: loads the kernels in C. Those in Triton stand beside the codecs that launch them.
"""
