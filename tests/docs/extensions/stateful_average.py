"""An average of your own that keeps state between rounds.

For each name in ``keeps``, the package allocates a buffer of the model's size, initialises it with
the parameters, and saves it in checkpoints. ``target`` and ``update`` get one bucket at a time.
"""

from dataclasses import dataclass

from consensus_opt import AllReduce, Every, Method


@dataclass(frozen=True)
class Ahead(AllReduce):
    """The mean, and half of its change since the last round."""

    keeps = ("last mean",)

    def target(self, mean, last):
        return mean + 0.5 * (mean - last)

    def update(self, mean, last):
        last.copy_(mean)


method = Method(Every(4), Ahead())
