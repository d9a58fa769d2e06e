"""What a gradient route tells a ``GradientAverager``: with whom it averages, and how."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.gradients.coordinator import Coordinator
from consensus_opt.transports import Pending, Transport


class Connection(NamedTuple):
    """The transport of the gradients, their coordinator, and its keys for new averagers."""

    transport: Transport
    coordinator: Coordinator
    keys: Iterator[str]


class Reduction(NamedTuple):
    """Replaces the all-reduce of buckets if the gradients are also averaged between workers.

    Attributes:
        start: Starts a bucket. It gets the names of the gradients, and the arguments of ``Reduce``.
        bucket_values: Returns the maximum size of an overlapped bucket, given the size of the
            model. Both are numbers of values.
        compare: Starts to check that the workers are identical. It gets the parameters by name,
            and whether this rank still has data.
        waiting: Times a wait of this device for the other ranks. Their messages queue on the link
            behind the buckets, so such a wait is no part of the computation.
    """

    start: Callable[[Sequence[str], Tensor, Sequence[Tensor]], list[Pending]]
    bucket_values: Callable[[int], int]
    compare: Callable[[dict[str, Tensor], bool], Pending]
    waiting: Callable[[torch.device], AbstractContextManager[Any]]
