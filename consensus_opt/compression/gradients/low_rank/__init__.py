"""The arithmetic of low-rank gradients, for many matrices of any shapes at once.

- ``sides``: lays the rows and the columns of all matrices along one axis.
- ``bases``: holds the vectors on which the workers project, and the scales of rows and columns.
- ``products``: has the operations that touch each value of a matrix.
- ``shifts``: subtracts the offsets from the weights, and restores the weights afterward.
  ``gradient_sync/low_rank/`` explains offsets; they have nothing to do with column shifts.
- ``fused``: does the work of ``bases``, ``products`` and ``shifts`` on a GPU, where one launch
  serves all matrices. Its Triton code is in ``kernels`` and ``basis_kernels``.
- ``self_check``: compares the two implementations, and chooses one.
"""
