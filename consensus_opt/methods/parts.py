"""Which parameters a round averages: one part of them, in round-robin order."""

from dataclasses import dataclass

import numpy as np

from consensus_opt.errors import integer_field, positive
from consensus_opt.topology.graphs import Topology
from consensus_opt.topology.mixing_matrix import check_limit, check_spectrum_size

MOST = 65536
"""Largest number of parts: a rank keeps views of each."""
_MAX_DELAY = 8


@dataclass(frozen=True)
class Parts:
    """A round moves one of ``number`` equal parts: ``x_m <- x_m + pull (x_A - x_m)``.

    A pull above 1 moves a worker past the mean, and leaves the mean unchanged. That compensates
    for momentum, which keeps pointing in the direction in which the worker drifted away.

    Attributes:
        number: The number of parts, from 1 to 65,536.
        pull: In (0, 2). It multiplies the pull and the push of the method's force.
        delay: Number of steps that a one-bit round may stay in flight while later rounds start,
            from 1 to 8. A part is always applied before it is sent again.
    """

    number: int = 4
    pull: float = 1.0
    delay: int = 1

    def __post_init__(self) -> None:
        integer_field(self, "number", "streaming(period=4)")
        if self.number > MOST:
            raise ValueError(
                f"the period is {self.number}, which is the number of parts of the model; it must "
                f"be at most {MOST}; write streaming(period=4), or local_sgd(period={self.number})"
            )
        integer_field(self, "delay", "controlled_streaming(delay=2)")
        check_limit(self.delay, _MAX_DELAY, "delay", "write controlled_streaming(delay=2)")
        if positive(self.pull, "pull", "streaming(pull=1.5)") >= 2:
            raise ValueError(
                f"pull is {self.pull!r}, with which workers would move apart; it must be below 2; "
                "write streaming(pull=1.5), or 1.0 for the plain mean"
            )


def check_pull(pull: float, topology: Topology, size: int) -> None:
    """Raise ``ValueError`` if ``x <- x + pull (W x - x)`` does not shrink all differences.

    For a symmetric W that needs ``pull (1 - smallest eigenvalue) < 2``.
    """
    if pull <= 1:  # the result is a mixing matrix too
        return
    left = np.eye(size) - 1 / size
    for phase in range(topology.cycle(size)):
        mixing = topology.mixing(size, phase)
        check_spectrum_size(mixing, "write pull=1.0")
        left += pull * (mixing.weights @ left - left)
    if (factor := np.abs(np.linalg.eigvals(left)).max()) > 1 - 1e-9:
        raise ValueError(
            f"pull is {pull:g}, with which some differences between {size} workers on {topology} "
            f"are multiplied by {factor:.2f} and never shrink; write pull=1.0"
        )
