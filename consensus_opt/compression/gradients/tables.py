"""Constant tables of integers, which the host computes and the kernels of a device read."""

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from consensus_opt.transports.tensors import is_capturing, start_copy_to_device


class Table:
    """Numbers in int64, which are copied to the device at their first use."""

    def __init__(self, numbers: ArrayLike, device: torch.device) -> None:
        self._numbers = numbers
        self._device = device
        self._copies: dict[object, Tensor] = {}

    def on_device(self) -> Tensor:
        """Return the table on the device; the first call must precede the capture of a CUDA graph.

        Each stream gets its own copy, so that no stream reads a copy that is not yet written or has
        been freed.
        """
        stream: object = None
        if is_capturing(self._device):  # a capture begins when all copies are written
            stream = next(iter(self._copies))
        elif self._device.type == "cuda":
            stream = torch.cuda.current_stream(self._device)
        if stream not in self._copies:
            numbers = np.asarray(self._numbers, np.int64)
            self._copies[stream] = start_copy_to_device(numbers, self._device)
        return self._copies[stream]
