"""``low_rank_gradients()``: identical workers that send thin factors of their gradients.

What the factors leave out waits in a residual, as in any error feedback, so the weights lag behind
the gradients. To make up for that, each worker computes its gradient where its residual is going to
take the weights. That *offset* exists only inside a training pass. ``reference`` has the rule in
plain loops. In the order of a step:

- ``passes``: finds the training passes of the script's modules.
- ``exchange``: takes each bucket of gradients, and plans which of them travel as factors.
- ``messages``: makes a bucket's factors, and sends them like any other values, in 4 bits.
- ``group``: the state of the matrices, which moves on at the end of each backward pass.
- ``response``: learns from a sample of the weights how far the optimizer moves them.
- ``control``: chooses the rank of each matrix from what ``decisions`` has gathered of all workers.
- ``link``: measures the link, if the budget of bytes is to follow it.

The arithmetic is in ``compression/gradients/low_rank/``.
"""
