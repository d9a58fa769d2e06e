"""Notices that gradients reach the optimizer with a capped norm, however they were clipped.

A worker's gradient is larger than DDP's averaged gradient, so the same cap shortens SGD's steps
more. Clipping shows when one measure of the gradients keeps returning to its largest value, while
another measure varies.
"""

from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from consensus_opt.transports.tensors import norms, start_copy_to_host
from consensus_opt.transports.transport import Transport

_WINDOW, _CAPPED = 8, 4
"""Clipping is found if ``_CAPPED`` of the latest ``_WINDOW`` samples are at the cap."""
_SAME = 1e-4
"""The relative difference up to which two measures count as equal, unless rounding is coarser."""
_VARIES = 0.05
_MEASURES = 3


class Clipping:
    """Judges the latest samples of a worker's gradients.

    A sample is read when the next one is added, so the host does not wait for a GPU.

    Attributes:
        is_found: Whether, at any time so far, half of the latest samples were clipped.
    """

    def __init__(self) -> None:
        self.is_found = False
        self._noted: Callable[[], Tensor] | None = None
        self._in_flight: Callable[[], Tensor] | None = None
        self._window: deque[Tensor] = deque(maxlen=_WINDOW)
        self._verdict: Callable[[], Tensor] | None = None
        self._clipped_by_engine: deque[bool] = deque(maxlen=_WINDOW)

    @torch.no_grad()
    def note_gradients(self, gradients: Sequence[Tensor]) -> None:
        """Start to measure these gradients; they replace any that ``add_sample`` has not taken."""
        real = [grad for grad in gradients if grad.numel() and grad.is_floating_point()]
        if not real:
            return
        lengths = norms(real).float()
        largest_value = norms(real, torch.inf).max().float()
        rounding = max(torch.finfo(dtype).eps for dtype in {grad.dtype for grad in real})
        measures = lengths.norm(), lengths.max(), largest_value, lengths.new_full((), rounding)
        self._noted = start_copy_to_host(torch.stack(measures))

    def add_sample(self, shards: Transport) -> None:
        """Take the noted gradients as a sample; collective over the shards of a worker."""
        earlier = self._in_flight
        self._in_flight = self._noted
        self._noted = None
        own = torch.zeros(_MEASURES + 1, device="cpu") if earlier is None else earlier()
        of_shards = shards.gather(own) if shards.size > 1 else own.unsqueeze(0)
        sample = of_shards.amax(0)
        sample[0] = of_shards[:, 0].norm()
        if sample.isfinite().all() and sample.all():
            self._window.append(sample)
            self.is_found |= _is_capped(torch.stack(list(self._window)))

    def add_verdict(self, is_clipped: Tensor) -> None:
        """Take the flag of an engine that clips the gradients itself."""
        if self._verdict is not None:
            self._clipped_by_engine.append(bool(self._verdict()))
            self.is_found |= sum(self._clipped_by_engine) >= _CAPPED
        self._verdict = start_copy_to_host(is_clipped)


def _is_capped(samples: Tensor) -> bool:
    """Tell whether the total norm, the largest norm of a tensor or the largest value has a cap.

    In half precision measures also agree by chance, so there all samples have to be at the cap.
    """
    measures = samples[:, :_MEASURES]
    rounding = 2 * float(samples[:, _MEASURES].max())
    below = 1 - measures / measures.amax(0)
    at_cap = (below <= max(_SAME, rounding)).sum(0)
    needed = _WINDOW if rounding > _SAME else _CAPPED
    return bool((at_cap >= needed).any() and (below > _VARIES).any())
