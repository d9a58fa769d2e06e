"""Compares, in the headers of rounds, what an unedited script has to do alike on all ranks."""

from collections.abc import Collection

from consensus_opt.worker.handshake import Header

_LASTING = 2
"""The number of differing models in a row that count as a fault.

A single one does not, because a script may give one rank other weights for a moment.
"""


class ScriptCheck:
    """What ``consensus-opt run`` tells the other workers, and what it has learned from them.

    Attributes:
        model: A checksum of the weights as the script leaves them between two steps, or 0.
        discarded_passes: The backward passes whose gradients the script has cleared without a step.
        have_steps_differed: Whether ``discarded_passes`` has differed between the workers.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin anew; call it on all ranks between the same two rounds."""
        self.model = 0
        self.discarded_passes = 0
        self.have_steps_differed = False
        self._differing_models: set[int] = set()

    @property
    def have_models_differed(self) -> bool:
        """Whether the workers' checksums keep differing."""
        return len(self._differing_models) >= _LASTING

    def compare(self, own: Header, peers: Collection[Header]) -> None:
        """Read the headers of one round."""
        headers = own, *peers
        self.have_steps_differed |= len({header.discarded_passes for header in headers}) > 1
        models = {header.common_model for header in headers} - {0}
        if len(models) > 1:
            self._differing_models.add(own.common_model)
        else:
            self._differing_models.clear()
