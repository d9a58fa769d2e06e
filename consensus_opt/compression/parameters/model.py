"""The interface of compressors that serve the whole model, and have a reference of its values."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from consensus_opt.compression.parameters.plain import Part
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.flags import true_on_all_ranks
from consensus_opt.transports.transport import Pending, Transport

Runs = Sequence[tuple[int, int, int]]
"""A sample of the parameters: the tensor, start and length of each contiguous run."""


class Probe(NamedTuple):
    """What a round's header tells of a compressor. Without a reference there are no tensors.

    Attributes:
        blocks: The number of blocks in an exchange of the whole model.
        group: Parts begin and end at multiples of this many blocks.
        reference: Its values in the sample, shape ``batch + (k,)``.
        correction: In gossip, those of ``sum_j W[m, j] (r_j - r_m)`` as this worker has kept it.
        checksum: The checksum of the reference, in int32 and of shape ``batch``.
    """

    blocks: int = 0
    group: int = 0
    reference: Tensor | None = None
    correction: Tensor | None = None
    checksum: Tensor | None = None


class ModelCompressor(ABC):
    """Encodes any parts of the model from the parameters' own memory, and decodes into it.

    A round calls ``encode``, ``exchange`` in the background, ``gather_in_node`` and ``apply``.
    Only ``apply`` changes the state, so a round in flight can be dropped or repeated.

    Attributes:
        block_values: The number of values in a block, the unit of its messages.
        block_bytes: The bytes that a block takes.
        rounds_new_reference: Whether a reference that has to be sent goes in 8 bits.
    """

    is_stateful = True
    rounds_new_reference = False
    block_values: int
    block_bytes: int

    @abstractmethod
    def __init__(self, buffers: Sequence[Tensor] = ()) -> None:
        """Begin without a reference, or from saved ``buffers``."""

    @property
    @abstractmethod
    def buffers(self) -> list[Tensor]:
        """The state that checkpoints hold."""

    def take_reference(self, earlier: ModelCompressor) -> None:
        """Begin with the reference of an earlier method, if it fits; that spares a broadcast."""
        return

    def copy(self, device: str | None = None) -> ModelCompressor:
        """Return a compressor whose state later rounds do not change."""
        return type(self)([each.to(device=device, copy=True) for each in self.buffers])

    @abstractmethod
    def probe(
        self, transport: Transport, x: Buckets, is_gossip: bool, sample: Runs, cycle: int
    ) -> Probe:
        """Measure the state without a host sync; the checksum may cover other values each cycle."""

    def reference(self, x: Buckets) -> list[Tensor] | None:
        """Return a view of the reference for each row, or None if these parameters have none."""
        return None

    @abstractmethod
    def encode(
        self, transport: Transport, x: Buckets, part: Part, mixing: MixingMatrix | None
    ) -> list[Tensor]:
        """Make a part's message, and return the tensors that ``exchange`` uses.

        If there is no reference for these parameters, it makes one first, which is collective.
        """

    @abstractmethod
    def exchange(self) -> Iterator[Pending]:
        """Start the new messages, and yield those that this round applies."""

    def gather_in_node(
        self, transport: Transport, x: Buckets, may_apply: Tensor | None
    ) -> Tensor | None:
        """Complete those messages on all ranks of a worker; tell whether all may apply them."""
        return true_on_all_ranks(transport.levels()[:-1], may_apply, x.device)

    @abstractmethod
    def apply(self, x: Buckets, strength: float, may_apply: Tensor | None) -> None:
        """Move the reference, and the parameters by ``strength * may_apply`` times their change."""

    @abstractmethod
    def in_flight(self) -> list[tuple[Part, bool]]:
        """Return the parts of earlier rounds that are not applied yet, and whether each was sent.

        After a load they have to be sent again.
        """

    @abstractmethod
    def drop_transfers(self) -> None:
        """Never apply those parts."""

    @abstractmethod
    def reset(self) -> None:
        """Free the reference; the round in flight then changes nothing."""
