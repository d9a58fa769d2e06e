"""Keeps apart the gradients that one parameter receives before and after ZeRO's reduction.

Each reentrant activation checkpoint runs a backward pass of its own. A parameter that several of
them share therefore gets several gradients, and no rank knows in advance which one is the last.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends.gradients.autograd import after_node


class RepeatedGradients:
    """Holds the parts of gradients that are missing from the shard of ZeRO's optimizer ``zero``.

    At stage 1, a gradient that arrives after the reduction is *diverted* to a separate tensor. At
    stage 3, the reduced gradient is *set aside* before the next one arrives.
    """

    def __init__(self, zero: Any) -> None:
        self._zero = zero
        self._accumulators: dict[Tensor, Any] = {}  # autograd reuses one only while it lives
        self._hooks = ExitStack()
        self._late: dict[Tensor, Tensor | None] = {}  # by parameter
        self.aside: dict[Tensor, Tensor] = {}  # by partition

    def watch(self, parameter: Tensor, callback: Callable[[], None]) -> None:
        """Call ``callback`` before each further gradient of this parameter is accumulated.

        This method has to be called from within a hook of the parameter.
        """
        accumulator: Any = torch._C._current_autograd_node()
        if accumulator is not None and parameter not in self._accumulators:
            self._accumulators[parameter] = accumulator
            self._hooks.enter_context(accumulator.register_prehook(lambda _: callback()))

    def stop_watching(self) -> None:
        self._hooks.close()
        self._accumulators.clear()

    # ------------------------------------------------------------------ stage 1

    def divert(self, parameter: Tensor) -> None:
        """Accumulate the gradient that is about to arrive in a separate tensor.

        The present gradient is a view of ZeRO's buffer, which may hold other gradients by now.
        """
        attribute = "grad_accum" if self._zero.use_grad_accum_attribute else "grad"
        present = getattr(parameter, attribute)
        setattr(parameter, attribute, self._late.get(parameter))

        def swap_back() -> None:
            self._late[parameter] = getattr(parameter, attribute)
            setattr(parameter, attribute, present)

        after_node(swap_back)

    @torch.no_grad()
    def reduce_diverted(self, parameter: Tensor) -> Tensor:
        """Reduce the gradients that the node's ranks have diverted; collective in the node.

        Return the result as a flat tensor.
        """
        late = self._late.pop(parameter, None)
        if late is None:
            late = torch.zeros_like(parameter)
        flat = late.float().flatten()
        group = self._zero.dp_process_group
        dist.all_reduce(flat, group=group)
        if getattr(self._zero, "gradient_average", True):
            flat /= group.size()
        return flat

    # ------------------------------------------------------------------ stage 3

    @torch.no_grad()
    def set_aside(self, partition: Tensor) -> None:
        """Take a reduced gradient out of its partition, which ZeRO may overwrite with the next."""
        self.aside[partition] = partition + self.aside.get(partition, 0)
        partition.zero_()

    @torch.no_grad()
    def put_back(self) -> None:
        for partition, earlier in self.aside.items():
            partition.add_(earlier)
        self.aside.clear()
