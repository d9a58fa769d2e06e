"""``low_rank_gradients()``: identical workers that send thin factors of their gradients.

As in PowerSGD, a matrix is sent as its products with a few basis vectors, the *factors*. The number
of vectors is the *rank* of the matrix, which has nothing to do with the rank of a process.
What the factors leave out waits in a residual, as in any error feedback, so the weights lag behind
the gradients.

To make up for the lag, each worker *looks ahead*: it computes its gradient at the weights to which
its residual is going to lead. The difference from the true weights is the *offset*. It is
subtracted only during a forward or backward pass of the training. The formulas of the factors open
``compression/gradients/low_rank/products.py``, and ``reference`` has their effect in plain loops.
The other modules, in the order of a step:

- ``passes``: finds the script's *training passes*, each a forward pass with its backward pass.
- ``exchange``: takes each bucket of gradients, and plans which of them travel as factors.
- ``messages``: makes a bucket's factors, and sends them like any other values, in 4 bits. When
  their mean has arrived, ``Plan.restore`` multiplies them out into the bucket.
- ``group``: holds the residuals, bases and offsets, and updates them after each backward pass.
- ``response``: learns from a sample of the weights how far the optimizer moves them.
- ``decisions``: gathers the measurements of all workers from time to time.
- ``control``: chooses the rank of each matrix from those measurements.
- ``link``: measures the link, if the budget of bytes is to follow it.

The arithmetic is in ``compression/gradients/low_rank/``.
"""
