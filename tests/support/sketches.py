"""One measurement of the consensus distance, as a control makes it from the sketches."""

from collections.abc import Sequence

from torch import Tensor

from consensus_opt import Sketch, Transport
from consensus_opt.methods.consensus_distance import Distance, of_squares


def measure(
    sketch: Sketch, vectors: Sequence[Tensor], transport: Transport, turn: int = 0
) -> Distance:
    """Return an estimate of Xi; a collective call."""
    rows, _ = sketch.gather(vectors, transport, turn)
    return of_squares(((rows - rows.mean(0)) ** 2).mean(0))
