"""Compressors: how values are encoded and averaged between workers.

A new one is a file in this folder and a row of :data:`KINDS`. It derives from :class:`Compressor`,
which averages one bucket, or from :class:`ModelCompressor`, which control can steer.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from torch import Tensor

from consensus_opt.compression.parameters.codecs import HALF
from consensus_opt.compression.parameters.differences import HalfDifferences
from consensus_opt.compression.parameters.error_feedback import ErrorFeedback
from consensus_opt.compression.parameters.low_rank import LowRank
from consensus_opt.compression.parameters.model import ModelCompressor
from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.compression.parameters.plain import Compressor
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Transport

__all__ = ["KINDS", "AnyCompressor", "Compressor", "ModelCompressor"]

AnyCompressor = Compressor | ModelCompressor


class Kind(NamedTuple):
    """What a value of ``compress=`` means.

    Attributes:
        make: Returns a new compressor, or one with the saved buffers that it is given.
        for_differences: Takes its place where rounds only ask for ``mean - value``.
        needs_fixed_graph: Whether neighbours keep references of each other in gossip.
    """

    make: Callable[..., AnyCompressor]
    for_differences: Callable[[], Compressor] | None = None
    needs_fixed_graph: bool = False


ONE_BIT = "1bit"
LOW_RANK = "low_rank"
KINDS = {
    "bf16": Kind(partial(ErrorFeedback, "bf16"), partial(HalfDifferences, "bf16")),
    "fp16": Kind(partial(ErrorFeedback, "fp16"), partial(HalfDifferences, "fp16")),
    "int8": Kind(partial(ErrorFeedback, "int8"), needs_fixed_graph=True),
    ONE_BIT: Kind(OneBit, needs_fixed_graph=True),
    LOW_RANK: Kind(LowRank),
}
"""The values of ``compress=``, other than None."""


def compressor(kind: str | None, for_differences: bool) -> AnyCompressor:
    """Return a new compressor; ``for_differences`` if rounds only ask for ``mean - value``."""
    if kind is None:
        return Compressor()
    row = KINDS[kind]
    return row.for_differences() if for_differences and row.for_differences else row.make()


def model_compressor(kind: str | None) -> type[ModelCompressor] | None:
    """Return the class of this kind, if one instance of it serves the whole model."""
    make = KINDS[kind].make if kind else None
    return make if isinstance(make, type) and issubclass(make, ModelCompressor) else None


def restored(kind: str, buffers: Sequence[Tensor]) -> AnyCompressor:
    """Return a stateful compressor with a copy of these saved buffers."""
    return KINDS[kind].make(buffers).copy()


def check_transport(transport: Transport, kind: str | None, is_gossip: bool) -> None:
    """Raise ``TypeError`` if compression needs point-to-point messages, and there are none."""
    across = transport.levels()[-1]
    needs_messages = kind is not None and not (is_gossip and kind in HALF)
    has_messages = across.batch or isinstance(across, PointToPoint)
    if needs_messages and across.size > 1 and not has_messages:
        raise TypeError(
            f"compress is {kind!r}, which sends bytes from rank to rank, and the transport "
            f"{type(across).__name__} is no PointToPoint; derive it from "
            "consensus_opt.transports.PointToPoint and write its post(), or write compress=None"
        )
