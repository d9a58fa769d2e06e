"""The arithmetic of low-rank gradients, for many matrices of any shapes at once.

- ``sides``: lays the rows and the columns of all matrices along one axis.
- ``bases``: the vectors on which the workers project, and the scales of rows and columns.
- ``products``: the operations that touch each value of a matrix. ``fused`` does the same on a GPU,
  with one launch of the Triton ``kernels`` for all matrices.
"""
