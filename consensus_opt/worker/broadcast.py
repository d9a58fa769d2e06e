"""The meanings of the argument ``broadcast`` of ``ConsensusOptimizer``."""

from enum import IntEnum


class Broadcast(IntEnum):
    """Which tensors all workers take from rank 0; pickles hold these numbers."""

    NONE = 0
    DEFAULT = 1
    """Identical workers keep the tensors that are rank-local under DDP, FSDP or DeepSpeed."""
    ALL = 2
    """The script has passed True, so a rank keeps only what is marked as its own."""

    @classmethod
    def of(cls, given: object) -> Broadcast:
        """Return the meaning of the argument; like False, None turns the broadcast off."""
        if isinstance(given, cls):
            return given
        return cls.ALL if given else cls.NONE
