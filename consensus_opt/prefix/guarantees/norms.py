"""Gives all ranks the same gradient norm, on which a script may branch.

Each rank clips by its own norm, and sends that with its next report. Some steps later all ranks get
the root mean square of those norms, and get it once. So a logged curve is only shifted, and a spike
on one rank stands out in it as it does in DDP's. Each line of the script has a curve of its own.
"""

import math
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.compiler import is_dynamo_compiling

from consensus_opt.patching import patched, wrap
from consensus_opt.transports.tensors import addresses, is_capturing, local

_IN_REPORT = 32
"""So many norms fit into a report. Calls beyond that, as for each layer, get the rank's own."""
_ONLY_MEASURES = 1e6
"""With such a ``max_norm`` a script only wants to know the norm."""
_SPIKE = 10
"""A script that skips or scales by a late norm misses a spike, so we clip to so many usual ones."""


class _Curve:
    """The norms that are yet to be shown, and the latest after which the script has stepped."""

    def __init__(self) -> None:
        self.waiting: deque[float] = deque()
        self.accepted: deque[float] = deque(maxlen=64)

    def take(self) -> float | None:
        """Repeat an accepted norm if none waits: a script that skips its steps gets no report."""
        if self.waiting:
            return self.waiting.popleft()
        return min(list(self.accepted)[-3:], default=None)

    def limit(self) -> float:
        """Return the norm above which gradients count as a spike."""
        usual = sorted(self.accepted)[len(self.accepted) * 9 // 10] if self.accepted else 0.0
        return _SPIKE * usual if usual > 0 else math.inf


class _Measured(NamedTuple):
    """What ``get_total_norm`` has returned, as a tensor and as a number, and the rank's own."""

    result: Tensor
    common: float
    own: Tensor


class GradientNorms:
    """The norms of one process. The keys of ``supervisors`` are those that send its reports."""

    def __init__(self) -> None:
        self.supervisors: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        self._curves: defaultdict[int, _Curve] = defaultdict(_Curve)
        self._of_identical: dict[int, Tensor] = {}  # the last norm before the local steps
        self._unsent: list[tuple[int, Tensor]] = []
        self._shown: dict[int, float] = {}  # since the last step
        self._measured: dict[int, _Measured] = {}  # likewise
        self._is_clipping = False

    def install(self) -> None:
        """Patch torch's functions inside their decorator, since a script may have imported them."""
        for function, around in (
            (torch.nn.utils.clip_grad_norm_, self._clip),
            (torch.nn.utils.get_total_norm, self._measure),
            (torch.nn.utils.clip_grads_with_norm_, self._clip_by_own_norm),
        ):
            (cell,) = function.__closure__ or ()
            wrap(cell, "cell_contents", around)

        def in_graph(own: Tensor, key: int) -> Tensor:
            result: Tensor = self.common(key, own, next(reversed(self.active()), None)).clone()
            return result

        self._in_graph = torch.library.custom_op("consensus_opt::norm", in_graph, mutates_args=())
        self._in_graph.register_fake(lambda own, _: torch.empty_like(own))

    def _clip(self, original: Any, parameters: Any, max_norm: Any, *args: Any, **named: Any) -> Any:
        listed = _listed(parameters)
        if is_dynamo_compiling() or not listed:
            own = original(listed or parameters, max_norm, *args, **named)
            return self._in_graph(own, len(listed)) if listed and type(own) is Tensor else own
        key = _key_of_caller(listed[0])
        ends = *islice(_gradients(listed), 1), *islice(_gradients(reversed(listed)), 1)
        supervisor = self._supervisor_of(ends)
        clips = max_norm < _ONLY_MEASURES  # then all ranks make this call
        if supervisor is not None and not clips:
            max_norm = min(max_norm, self._curves[key].limit())
        with patched(self, _is_clipping=True):
            own = original(listed, max_norm, *args, **named)
        return self.common(
            key, own, supervisor, clips and not (supervisor and supervisor.steps_taken)
        )

    def _measure(self, original: Any, tensors: Any, *args: Any, **named: Any) -> Any:
        listed = _listed(tensors)
        own = original(listed, *args, **named)
        if is_dynamo_compiling() or self._is_clipping or not listed:
            return own
        key = _key_of_caller(listed[0])
        supervisor = self._supervisor_of([listed[0], listed[-1]])
        result = self.common(key, own, supervisor)
        if result is not own and key in self._shown:
            own = _whole(own)
            factor = (self._curves[key].limit() / own).clamp(max=1.0)
            if not factor.is_cpu or factor < 1:
                torch._foreach_mul_(list(map(local, listed)), factor)
            self._measured[key] = _Measured(result, self._shown[key], own * factor)
        return result

    def _clip_by_own_norm(
        self,
        original: Any,
        parameters: Any,
        max_norm: Any,
        total_norm: Any,
        *args: Any,
        **named: Any,
    ) -> None:
        """Convert a norm back that the script has got, or has combined from those that it got."""
        if not (is_dynamo_compiling() or self._is_clipping) and self._measured:
            found = list(self._measured.values())
            found = [each for each in found if each.result is total_norm] or found
            common = math.hypot(*(each.common for each in found))
            own = torch.linalg.vector_norm(torch.stack([each.own for each in found]))
            total_norm = _whole(total_norm) / common * own if 0 < common < math.inf else own
        original(parameters, max_norm, total_norm, *args, **named)

    def active(self) -> list[Any]:
        return [each for each in self.supervisors if each.is_active]

    def _supervisor_of(self, gradients: Sequence[Tensor]) -> Any:
        """Return the supervisor whose local steps take any of these gradients, or None."""
        wanted = set(addresses(gradients))
        for each in self.active():
            held = _gradients(each.optimizer.workers.engine.parameters())
            if any(local(gradient).data_ptr() in wanted for gradient in held):
                return each
        return None

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def common(self, key: int, own: Any, supervisor: Any, may_wait: bool = False) -> Any:
        """Return the next norm of a curve, in the type of ``own``, which is a tensor or a float.

        Without a supervisor the workers are identical. A curve that has no norm yet gives the
        rank's own, unless all ranks make this call and so ``may_wait`` for each other.
        """
        norm = torch.as_tensor(own).detach()
        if supervisor is None or is_capturing(norm.device):
            self._of_identical[key] = norm.clone()
            return own
        if key in self._of_identical:
            self._curves.pop(key, None)
            self._curves[key].accepted.append(float(_whole(self._of_identical.pop(key))))
        if any(each.bad_steps.has_shown for each in self.active()):
            return own * math.nan
        if len(self._unsent) == _IN_REPORT:
            return own
        self._unsent.append((key, _whole(norm).float().abs()))
        if may_wait and not self._curves[key].accepted:
            supervisor.exchange_norms()
        if (common := self._curves[key].take()) is None:
            return own
        self._shown[key] = common
        return in_type_of(own, common)

    def after_step(self) -> None:
        """Take note that the script has accepted the latest norms."""
        for key, common in self._shown.items():
            self._curves[key].accepted.append(common)
        self._shown.clear()
        self._measured.clear()

    def take_report(self) -> list[Tensor | int]:
        """Return each norm since the last call with its key in the upper half, and then zeros."""
        numbers = [norm.view(torch.int32).long() + (key << 32) for key, norm in self._unsent]
        self._unsent.clear()
        return [*numbers, *[0] * (_IN_REPORT - len(numbers))]

    def read(self, reports: Tensor) -> None:
        """Extend the curves by these reports; one that only some ranks have stays their own."""
        keys = (reports >> 32).numpy()
        values = reports.int().view(torch.float32).numpy()
        for key in set(keys[keys != 0].tolist()):
            counts = (keys == key).sum(1)
            if counts.min() < counts.max():
                self._curves.pop(key, None)
                continue
            for norms in values[keys == key].reshape(len(keys), -1).T.tolist():
                self._curves[key].waiting.append(root_mean_square(norms))

    def restart(self) -> None:
        """Forget the norms on their way, because the ranks have taken unequally many steps."""
        self._unsent.clear()
        for curve in self._curves.values():
            curve.waiting.clear()


NORMS = GradientNorms()


def root_mean_square(norms: Sequence[float]) -> float:
    """Combine the ranks' norms, with the same bits on any processor."""
    return math.hypot(*norms) / math.sqrt(len(norms))


def in_type_of(own: Any, common: float) -> Any:
    """Return a number as a tensor like ``own``, if that is one."""
    return torch.full_like(own, common) if isinstance(own, Tensor) else common


def _listed(tensors: Tensor | Iterable[Tensor]) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else list(tensors)


def _gradients(parameters: Iterable[Tensor]) -> Iterator[Tensor]:
    return (grad for each in parameters if (grad := each.grad) is not None and not grad.is_sparse)


def _whole(norm: Any) -> Tensor:
    """Complete the norm of sharded gradients, which is collective inside a worker."""
    whole: Tensor = norm.full_tensor() if hasattr(norm, "full_tensor") else norm
    return whole


def _key_of_caller(first: Tensor) -> int:
    """Name a curve alike on all ranks; the shape tells apart the models that one line clips."""
    caller = sys._getframe(4)  # beyond the patch, its wrapper and torch's decorator
    text = f"{caller.f_code.co_name} {caller.f_lineno} {first.shape}"
    return 1 + zlib.crc32(text.encode()) // 4
