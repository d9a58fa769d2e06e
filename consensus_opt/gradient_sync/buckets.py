"""Hands gradients to an exchange where there is no DDP: under Horovod, MPI, FSDP and DeepSpeed.

A bucket starts in the post-accumulate-grad hook of its last parameter, and the end of the backward
pass waits for all buckets. Under Horovod and MPI the ranks negotiate, in the ``GradientAverager``.
The ranks of FSDP and DeepSpeed run the same passes, so there the ``HookedAverager`` suffices.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.gradients.autograd import after_backward, is_in_backward
from consensus_opt.backends.gradients.averager import Reduction
from consensus_opt.backends.gradients.buckets import Bucket, fill
from consensus_opt.gradient_sync.comparison import Comparison
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import BUCKET_VALUES, Gradient, bucket_values
from consensus_opt.gradient_sync.storage import InMemoryOrder
from consensus_opt.patching import WeakHook
from consensus_opt.transports import Pending, Transport
from consensus_opt.transports.tensors import local

type Named = Mapping[str, Tensor]


def divide(tensors: Named, most: int = 0) -> Iterator[list[str]]:
    """Divide tensors into buckets, and yield the names in each bucket.

    A bucket of several tensors holds at most ``most`` values; 0 chooses a limit that suits the
    total size. Empty tensors, such as a rank's empty shard of a parameter, are left out.
    """
    most = most or min(BUCKET_VALUES, bucket_values(sum(each.numel() for each in tensors.values())))
    nonempty = {name: each for name, each in tensors.items() if each.numel()}
    return fill(nonempty, most_bytes=8 * most, most_values=most)


def start_bucket(
    exchange: Exchange,
    gradients: Named,
    wholes: Named | None = None,
    parameters: Sequence[Tensor] = (),
) -> Bucket:
    """Copy gradients into a bucket in row-major order, and start to average it.

    Under ZeRO a gradient may be a flat slice of its parameter. ``wholes`` then gives a tensor with
    the shape of the whole parameter, which determines the length of the rows. ``parameters`` is
    passed on to :meth:`Exchange.start`.
    """
    like = {name: each.contiguous() for name, each in gradients.items()}
    described = [Gradient.of(name, (wholes or like)[name], like[name].numel()) for name in like]
    bucket = Bucket([*like.values()])
    bucket.start(
        [*gradients.values()], lambda flat, _: [exchange.start(flat, described, parameters)]
    )
    return bucket


def reduction_of(exchange: Exchange) -> Reduction:
    """Return what lets a ``GradientAverager`` send its buckets through an exchange."""
    comparison = Comparison(exchange)
    exchange.storage = InMemoryOrder()

    def start(named: Named, flat: Tensor, views: Sequence[Tensor]) -> list[Pending]:
        gradients = list(map(Gradient.of, named, views, strict=True))
        return [exchange.start(flat, gradients, list(named.values()))]

    def compare(named: Named, has_data: bool) -> Pending:
        """Compare by name, because the ranks' optimizers may list the parameters in any order."""
        exchange.checker.names |= {id(p): name for name, p in named.items()}
        return comparison.start([named[name] for name in sorted(named)], has_data)

    return Reduction(start, bucket_values, compare, exchange.waiting)


class HookedAverager:
    """Averages the gradients of these parameters in each backward pass, until :meth:`remove`.

    Attributes:
        has_run: Whether it has finished a pass.
    """

    def __init__(self, parameters: Iterable[Any], exchange: Exchange, transport: Transport) -> None:
        self._exchange = exchange
        self._transport = transport
        self._comparison = Comparison(exchange)
        self._parameters = {str(i): p for i, p in enumerate(parameters) if p.is_floating_point()}
        self._names = {id(p): name for name, p in self._parameters.items()}
        self._order = list(reversed(self._parameters))
        self._arrived: dict[str, int] = {}  # each gradient of this pass, with its position
        self._repeated: set[str] = set()  # gradients that have arrived more than once
        self._plan: list[list[str]] = []  # the names in each bucket
        self._started: list[Bucket] = []
        self._streams: set[torch.cuda.Stream] = set()
        self._undo = ExitStack()
        self.has_run = False
        for parameter in self._parameters.values():
            # A frozen parameter may train later, but torch lets it take no hook while it is frozen.
            is_trained = parameter.requires_grad
            parameter.requires_grad_()
            handle = parameter.register_post_accumulate_grad_hook(WeakHook(self._arrive))
            self._undo.callback(handle.remove)
            parameter.requires_grad_(is_trained)

    def remove(self) -> None:
        """Remove the hooks, and undo whatever a subclass has changed in its engine."""
        self._undo.close()

    def _may_still_change(self, parameter: Any) -> bool:
        """Tell whether a gradient may change after its hook; its bucket then starts later."""
        return False

    @torch.no_grad()
    def _arrive(self, parameter: Tensor) -> None:
        """Note that a parameter's gradient is ready, and start the buckets that are complete.

        Buckets start only in the planned order, which is the same on all replicas.
        """
        if not self._arrived:
            self._make_plan()
        name = self._names[id(parameter)]
        self._note_arrival(name)
        if parameter.is_cuda:  # FSDP reduces on a stream of its own
            self._streams.add(torch.cuda.current_stream(parameter.device))
        for names in self._plan[len(self._started) :]:
            has_all = all(each in self._arrived for each in names)
            if not has_all or (name in names and self._may_still_change(parameter)):
                break
            self._started.append(self._start(names))
        if is_in_backward():
            after_backward(self._end_pass)  # each time: a pass that raises drops its callbacks
        elif len(self._arrived) == sum(p.requires_grad for p in self._parameters.values()):
            self._end_pass()  # FSDP may reduce after the pass, as in a pipeline schedule

    def _note_arrival(self, name: str) -> None:
        if name in self._arrived:
            self._repeated.add(name)
        self._arrived.setdefault(name, len(self._arrived))

    def before_update(self) -> None:
        """Finish the averaging if the engine has reduced gradients outside of a backward pass.

        If such a reduction has skipped some parameters, no hook could tell that it was over.
        """
        self._repeated = set(self._arrived)  # the script may have changed them since
        self._end_pass()

    def _make_plan(self) -> None:
        trained = (name for name in self._order if self._parameters[name].requires_grad)
        self._plan = list(divide({name: local(self._parameters[name]) for name in trained}))

    def _start(self, names: list[str]) -> Bucket:
        """Start the bucket of these gradients; a missing one counts as zeros."""
        own = self._gradients(names)
        missing = (name for name in names if name not in own)
        own |= {name: torch.zeros_like(local(self._parameters[name])) for name in missing}
        parameters = [self._parameters[name] for name in names]
        return start_bucket(self._exchange, {name: own[name] for name in names}, None, parameters)

    def _gradients(self, names: Iterable[str]) -> dict[str, Tensor]:
        found = ((name, self._parameters[name].grad) for name in names)
        return {name: local(gradient) for name, gradient in found if gradient is not None}

    def _end_pass(self) -> None:
        if self._arrived:
            self._finish()

    @torch.no_grad()
    def _finish(self) -> None:
        """Send what is left, and replace each gradient by its mean."""
        while self._streams:
            stream = self._streams.pop()
            torch.cuda.current_stream(stream.device).wait_stream(stream)
        self.has_run = True
        started = self._started
        self._started = []
        started += map(self._start, self._plan[len(started) :])
        compared = self._comparison.start([*self._parameters.values()])
        repeated = self._agree()
        for names, bucket in zip(self._plan, started, strict=True):
            if repeated.intersection(names):  # its copy may lack what has arrived later
                bucket.finish()
                bucket = self._start(names)
            gradients = self._gradients(names)
            bucket.finish([gradients.get(name) for name in names])
        compared.wait()

    def _agree(self) -> set[str]:
        """Gather what each replica's pass has done; return the gradients that any reduced twice.

        A parameter that only other replicas have used gets a gradient. The next pass plans its
        buckets in the order in which the gradients have arrived on the first replica.
        """
        own = [
            [self._arrived.get(name, math.inf), p.grad is not None, name in self._repeated]
            for name, p in self._parameters.items()
        ]
        self._arrived = {}
        self._repeated = set()
        rows = torch.tensor(own, dtype=torch.float32, device="cpu")
        with self._exchange.waiting(next(iter(self._parameters.values())).device):
            for level in reversed(self._transport.levels()):  # few bytes go between the nodes
                rows = level.gather(rows.flatten())
        positions, used, repeated = rows.view(-1, len(own), 3).unbind(2)
        names = list(self._parameters)
        self._order = [names[i] for i in positions[0].argsort(stable=True).tolist()]
        for parameter, is_used in zip(self._parameters.values(), used.any(0).tolist(), strict=True):
            if is_used and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        return {names[i] for i in repeated.any(0).nonzero().flatten().tolist()}
