"""How flat the training loss is around the mean model x_A.

Each function is a collective call outside of ``averaged()``: it loads the mean model, perturbs
it, and restores the state bitwise. ``loss()`` returns the current training loss: on
the same data on all workers, in ``eval()`` mode; for stacked workers, one for each row. Workers
evaluate different points in parallel, so ``loss()`` must not call ``mean_of()``.

``buffers`` are as for ``averaged()``. BatchNorm's running statistics fit only the mean model, so
in ``loss()`` its layers take those of their batch, as in training. With
``buffers=Recompute(batches)``, and the same few batches on all workers, each point gets running
statistics of its own instead. A frozen layer keeps its own, if it is in ``eval()`` mode and its
model in training mode when you call the function.

Flatness depends on the scale of the parameters, so compare models of similar norm, or pass
``normalize=True``. As in DPPF's paper, each parameter tensor of the mean model and of the workers
is then scaled to a Frobenius norm of 1 first. A ``Simulation`` holds all layers in one tensor:
there pass ``normalize=simulation.model``, and with BatchNorm a ``loss()`` in training mode.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from consensus_opt.errors import integer, positive
from consensus_opt.optimizer.consensus_optimizer import ConsensusOptimizer
from consensus_opt.optimizer.mean_model.batch_norm import Buffers, Recompute, batch_norms
from consensus_opt.optimizer.mean_model.scaling import layer_sizes, scaled
from consensus_opt.optimizer.mean_model.snapshot import Snapshot
from consensus_opt.patching import patched
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks
from consensus_opt.transports.transport import SoloTransport, Transport, total

type Loss = Callable[[], Any]
type Rows = list[Tensor]
_TRIES = 40
_MAX_STEPS = 1000


@dataclass(frozen=True)
class Sharpness:
    """A measured sharpness; larger is sharper.

    Attributes:
        value: The measure.
        loss: ``L(x_A)``, the mean over the workers.
        norm: ``||x_A||``.
        settings: The arguments of the measurement.
        radius: Mean distance of the workers, or of the ends of a probe, from x_A.
        distances: For each worker, the distance at which the loss reached its limit, if searched.
    """

    value: float
    loss: float
    norm: float
    settings: Mapping[str, Any]
    radius: float
    distances: tuple[float, ...] = ()

    @property
    def mean_distance(self) -> float:
        """The mean of ``distances``; NaN if there are none."""
        return torch.tensor(self.distances, dtype=torch.float64).mean().item()


def inverse_mean_valley(
    optimizer: ConsensusOptimizer,
    loss: Loss,
    kappa: float = 2.0,
    rise: float | None = None,
    probe: Callable[[], Any] | None = None,
    buffers: Buffers = "average",
    *,
    normalize: bool | nn.Module = False,
    step: float | None = None,
) -> Sharpness:
    """Return ``1 / mean_m s_m``: how soon the loss rises along the workers' own directions.

    s_m is the distance from x_A, along ``u_m = (x_m - x_A) / ||x_m - x_A||``, at which the loss
    reaches ``kappa L(x_A)``, within 1 %. For losses near 0 give ``rise``: the limit is then
    ``L(x_A) + rise``. With ``step``, s_m is the first of 1,000 multiples of it at which the loss
    has reached the limit, or else infinite.

    A ``probe`` takes local steps from x_A, on this worker's own data and with an optimizer of its
    own. Their end points define the directions instead of the workers. This also works if the
    workers are identical: after synchronous SGD, for example.

    Source: Dimlioglu & Choromanska, DPPF, UAI 2026, Algorithm 2. Its figure is
    ``-inverse_mean_valley(optimizer, loss, normalize=True, step=0.1).mean_distance``. The inverse,
    the bisection, ``rise`` and ``probe`` are ours.
    """
    step = None if step is None else positive(step, "step", "step=0.1")
    above = positive(kappa - 1, "kappa - 1", "kappa=2.0") if rise is None else rise
    above = positive(above, "rise", "rise=0.1")
    with _Mean(optimizer, loss).in_place(buffers, normalize, probe) as mean:
        radii = mean.gather(mean.radii)
        if not (radii > 1e-6 * mean.norm).all():
            raise ValueError(
                f"workers, or the ends of their probes, are at distances of {radii.tolist()} from "
                "their mean, too close to define directions: after a round of local SGD "
                "all are equal. Measure between rounds, or on several processes with a probe= that "
                "takes some steps from the mean, on batches and with an optimizer of its own"
            )
        settings = {"kappa": kappa} if rise is None else {"rise": rise}
        return mean.first_rise(
            mean.directions,
            lambda start: start + (start * above if rise is None else above),
            settings | {"probe": probe is not None} | ({"step": step} if step else {}),
            step,
        )


def epsilon_sharpness(
    optimizer: ConsensusOptimizer,
    loss: Loss,
    rise: float = 0.1,
    buffers: Buffers = "average",
    *,
    normalize: bool | nn.Module = False,
) -> Sharpness:
    """Return ``1 / s``, where the loss has risen by ``rise`` at distance s along the gradient.

    Here ``loss()`` is differentiated once. Source: Keskar et al., ICLR 2017, in the form of Bisla
    et al., AISTATS 2022. It is not the epsilon-sharpness of DPPF's paper, which is a rise of the
    loss within a box.
    """
    rise = positive(rise, "rise", "rise=0.1")
    with _Mean(optimizer, loss).in_place(buffers, normalize) as mean:
        return mean.first_rise(mean.gradient(), lambda start: start + rise, {"rise": rise})


def low_pass(
    optimizer: ConsensusOptimizer,
    loss: Loss,
    sigma: float = 0.01,
    draws: int = 100,
    buffers: Buffers = "average",
    *,
    normalize: bool | nn.Module = False,
) -> Sharpness:
    """Return LPF, the expected loss ``E L(x_A + n)`` under noise ``n ~ N(0, sigma^2)``.

    The workers share the draws. Source: Bisla et al., "Low-Pass Filtering SGD for Recovering Flat
    Optima in the Deep Learning Optimization Landscape", AISTATS 2022.
    """
    sigma = positive(sigma, "sigma", "sigma=0.01")
    draws = integer(draws, "draws", "draws=100")
    with _Mean(optimizer, loss).in_place(buffers, normalize) as mean:
        each = -(-draws // mean.workers)
        found = [mean.losses((mean.noise(i), mean.zeros + sigma)) for i in range(each)]
        value = mean.gather(torch.stack(found).mean(0)).mean().item()
        settings = {"sigma": sigma, "draws": each * mean.workers}
        return mean.result(value, mean.losses(), settings)


def along(
    optimizer: ConsensusOptimizer,
    loss: Loss,
    distances: Sequence[float],
    buffers: Buffers = "average",
    *,
    normalize: bool | nn.Module = False,
) -> Tensor:
    """Return the loss at these distances from x_A toward each worker, shape (n, K).

    The unit is the worker's own distance: 0 is x_A, and 1 the worker.
    """
    with _Mean(optimizer, loss).in_place(buffers, normalize) as mean:
        found = [mean.losses((mean.directions, mean.radii * s)) for s in distances]
        return optimizer.transport.gather(torch.stack(found, dim=-1))


def plane(
    optimizer: ConsensusOptimizer,
    loss: Loss,
    points: int = 15,
    reach: float = 1.6,
    buffers: Buffers = "average",
    *,
    normalize: bool | nn.Module = False,
) -> tuple[Tensor, Tensor]:
    """Return the loss over the plane through x_A that is parallel to that of the first 3 workers.

    Its half-width is ``reach`` times the largest distance of the three from x_A. Memory: three
    more models.

    Returns:
        The losses, shape (points, points), and where the three workers lie in the grid, shape
        (3, 2), in units in which its sides go from -1 to 1; first the row, then the column.
    """
    with _Mean(optimizer, loss).in_place(buffers, normalize) as mean:
        if mean.workers < 3:
            raise ValueError(
                f"there are {mean.workers} workers, and a plane needs three; write "
                "sharpness.along(optimizer, loss, [0.0, 0.5, 1.0]) for fewer"
            )
        offsets = [mean.offset_of(worker) for worker in range(3)]
        products = torch.tensor([[mean.dots(a, b).flatten()[0] for b in offsets] for a in offsets])
        values, vectors = torch.linalg.eigh(products.double())
        spread = values[-2:].clamp(min=1e-30).sqrt()  # the two principal axes of the offsets
        places = vectors[:, -2:] * spread
        half = reach * places.norm(dim=1).max().item()
        axes = vectors[:, -2:] / spread
        ticks = torch.linspace(-half, half, points, dtype=torch.float64)
        grid = torch.cartesian_prod(ticks, ticks) @ axes.T
        found = []
        for first in range(0, len(grid), mean.workers):
            index = torch.arange(first, first + mean.workers).clamp(max=len(grid) - 1)
            weights = optimizer.workers.context.own(grid[index]).unbind(-1)
            found.append(mean.gather(mean.losses(*zip(offsets, weights, strict=True))))
        return torch.cat(found)[: len(grid)].view(points, points), places / half


def hessian(
    model: nn.Module,
    loss_function: Callable[[Tensor, Tensor], Tensor],
    batches: Iterable[tuple[Tensor, Tensor]],
    products: int = 99,
    *,
    normalize: bool = False,
) -> tuple[float, float]:
    """Return the largest eigenvalue and the trace of the Hessian of the loss.

    Call it inside ``with optimizer.averaged():`` to measure the mean model. It uses all ``batches``
    of inputs and targets, and estimates each number from ``products`` Hessian-vector products.
    It needs the package hessian-eigenthings, which the extra ``hessian`` installs.
    ``normalize`` measures a scaled copy of the model, with BatchNorm statistics from ``batches``.
    """
    import hessian_eigenthings as library

    data = list(batches)
    if normalize:
        model = copy.deepcopy(model)
        for tensor in (each.detach() for each in model.parameters() if each.requires_grad):
            tensor.div_(tensor.norm() or 1.0)
        update_bn(data, model)
    usual = sum(len(y) for _, y in data) / len(data)  # the library weighs batches equally
    one = library.supervised_loss(lambda x, y: loss_function(x, y) * (len(y) / usual))
    operator = library.HessianOperator(model, data, one)
    steps = min(products, operator.size - 1)
    largest = library.lanczos(operator, k=1, max_iter=steps, which="LA", seed=0).eigenvalues[0]
    return float(largest), float(library.trace(operator, num_matvecs=products, seed=0).estimate)


def _bisect(has_risen: Callable[[Tensor], Tensor], at: Tensor) -> Tensor:
    """Let the distance grow fivefold until the rise is bracketed, and then bisect it to 1 %."""
    low, high = torch.zeros_like(at), torch.full_like(at, torch.inf)
    for _ in range(_TRIES):
        risen = has_risen(at)
        low, high = torch.where(risen, low, at), torch.where(risen, at, high)
        if bool((high - low <= 0.01 * high).all()) and bool(high.isfinite().all()):
            break
        at = torch.where(high.isfinite(), (low + high) / 2, 5 * at)
    return high


def _walk(has_risen: Callable[[Tensor], Tensor], step: Tensor) -> Tensor:
    """Return the first multiple of a step at which the loss has risen."""
    found = torch.full_like(step, torch.inf)
    for steps in range(1, _MAX_STEPS + 1):
        found = found.minimum(torch.where(has_risen(steps * step), steps * step, torch.inf))
        if found.isfinite().all():
            break
    return found


class _Mean:
    """Evaluates points around the mean model, one for each worker of this process.

    Attributes:
        norm: ``||x_A||``.
        radii: ``||x_m - x_A||``, shape ``batch``.
        directions: u_m.
        zeros: A zero for each worker of this process.
    """

    def __init__(self, optimizer: ConsensusOptimizer, loss: Loss) -> None:
        optimizer.mean_model.check_absent("a measure of sharpness")
        self._optimizer = optimizer
        self._loss = loss
        self._transport = optimizer.connect()
        self._trained_norms = [
            layer
            for model in optimizer.models
            for layer in batch_norms(model)
            if layer.training or not model.training
        ]
        self.workers = self._transport.size
        self.zeros = torch.zeros(self._transport.batch, dtype=torch.float64)

    @property
    def _x(self) -> Buckets:
        """The parameters, looked up each time: a probe may replace their storage."""
        return self._optimizer.workers.parameters()

    @contextmanager
    def in_place(
        self, buffers: Buffers, normalize: bool | nn.Module, probe: Callable[[], Any] | None = None
    ) -> Iterator[_Mean]:
        """Load the mean model, clear gradients, and measure the workers' offsets from it."""
        if isinstance(buffers, Recompute) and isinstance(buffers.batches, Iterator):
            buffers = replace(buffers, batches=list(buffers.batches))  # each point reads them
        self._buffers = buffers
        sizes = layer_sizes(self._optimizer, normalize, buffers) if normalize else None
        self._settings = {"normalize": True} if normalize else {}
        offset = self._offset() if probe is None else []
        models = self._optimizer.models
        with ExitStack() as restored, torch.no_grad():
            with self._optimizer.mean_model.exactly():
                self._optimizer.mean_model.put_in_place(buffers, restored, warns=False)
            if (rounds := self._optimizer.workers.rounds) is not None:
                rounds.context.diagnostics.watch(None)  # they now differ on purpose
            held = [*self._x.tensors, *(p for model in models for p in model.parameters())]
            for tensor in held:
                restored.callback(setattr, tensor, "grad", tensor.grad)
                tensor.grad = None
            for module in (each for model in models for each in model.modules()):
                restored.callback(setattr, module, "training", module.training)
            self._centre = self._values()
            if probe is not None:
                snapshot = Snapshot(models, (p for p in held if p.requires_grad))
                with torch.enable_grad():
                    probe()
                offset = self._offset()
                snapshot.restore()
                self._optimizer.workers.context.refresh()
            if sizes is not None:
                offset = self._scale(sizes, offset)
                self._optimizer.mean_model.recompute(buffers)
            self.norm = float(self._length(self._centre).flatten()[0])
            self.radii = self._length(offset)
            self.directions = self._normalised(offset)
            yield self

    def _scale(self, sizes: list[list[int]], offset: Rows) -> Rows:
        """Load the scaled mean model, and return the offsets of the scaled workers from it."""
        workers = self._optimizer.workers
        own = scaled(workers, list(map(torch.add, self._centre, offset, strict=True)), sizes)
        self._centre = scaled(workers, self._centre, sizes)
        self._load()
        return list(map(torch.sub, own, self._centre, strict=True))

    def first_rise(
        self,
        direction: Rows,
        limit: Callable[[Tensor], Tensor],
        settings: dict[str, Any],
        step: float | None = None,
    ) -> Sharpness:
        """Return the inverse of the distance from x_A at which the loss reaches a limit."""
        start = self.losses()
        highest = limit(start)
        if not (self.gather(highest) > self.gather(start)).all():
            raise ValueError(
                f"the loss of the mean model is {self.gather(start).tolist()}, and no multiple of "
                "that is higher; write rise=0.1 in place of kappa"
            )

        def has_risen(at: Tensor) -> Tensor:
            return ~(self.losses((direction, at)) < highest)  # NaN counts as risen

        first = self.zeros + (step or self.norm * 1e-3)
        distances = self.gather((_walk if step else _bisect)(has_risen, first))
        found = self.result(1 / distances.mean().item(), start, settings)
        return replace(found, distances=tuple(distances.tolist()))

    def result(self, value: float, start: Tensor, settings: dict[str, Any]) -> Sharpness:
        """Return a measure with its context; ``start`` is the loss at x_A."""
        loss, radius = (self.gather(each).mean().item() for each in (start, self.radii))
        return Sharpness(value, loss, self.norm, settings | self._settings, radius)

    def _load(self, *steps: tuple[Rows, Tensor]) -> None:
        torch._foreach_copy_(self._x.rows, self._centre)
        for direction, distance in steps:
            for row, part in zip(self._x.rows, direction, strict=True):
                row.addcmul_(part, distance.to(row).unsqueeze(-1))
        self._x.store()
        self._optimizer.workers.context.refresh()

    @torch.no_grad()
    def losses(self, *steps: tuple[Rows, Tensor]) -> Tensor:
        """Return the loss, shape ``batch``, at x_A plus these (direction, distance) steps."""
        self._load(*steps)
        self._fit_statistics()
        found = torch.as_tensor(self._fitting_loss(), dtype=torch.float64, device="cpu")
        shards: Transport = self._optimizer.workers.shards
        return total(found.expand(self.zeros.shape).unsqueeze(-1), shards)[..., 0] / shards.size

    def _fit_statistics(self) -> None:
        """Recompute them for this worker's point alone, because the others are at other points."""
        if isinstance(self._buffers, Recompute):
            with raise_on_all_ranks(self._transport, "recompute BatchNorm statistics"):
                for model in filter(batch_norms, self._optimizer.models):
                    self._buffers.run(model, SoloTransport())

    def _fitting_loss(self) -> Any:
        """Call ``loss()``. Without running statistics, BatchNorm takes those of its batch."""
        with ExitStack() as stack:
            for layer in () if isinstance(self._buffers, Recompute) else self._trained_norms:
                stack.enter_context(patched(layer, running_mean=None, running_var=None))
            return self._loss()

    def gradient(self) -> Rows:
        """Return the direction of the gradient at x_A."""
        with torch.enable_grad():
            loss = self._fitting_loss()
            if not getattr(loss, "requires_grad", False):
                raise TypeError(
                    f"loss() returned {loss!r}, and its gradient is needed; leave torch.no_grad() "
                    "and .item() out of it"
                )
            loss.sum().backward()
        with torch.no_grad():
            for tensor in self._x.tensors:
                tensor.copy_(torch.zeros_like(tensor) if tensor.grad is None else tensor.grad)
                tensor.grad = None
            found = self._values()
            if not self.gather(self._length(found)).all():
                raise ValueError(
                    "loss() has no gradient in the parameters of the optimizer: they are copies of "
                    "the model's under ZeRO. Write sharpness.low_pass(optimizer, loss)"
                )
            return self._normalised(found)

    def noise(self, draw: int) -> Rows:
        """Return standard normal noise, independent for each worker and draw."""
        found = []
        for i, row in enumerate(self._x.rows):
            shard = 0 if i in self._x.uncounted else self._optimizer.workers.shards.rank
            generator = torch.Generator(row.device)
            own = ((draw * 100_003 + self._transport.rank) * 10_007 + shard) * 10_007 + i
            generator.manual_seed(own)
            found.append(torch.empty_like(row).normal_(generator=generator))
        return found

    def offset_of(self, worker: int) -> Rows:
        """Return ``x_m - x_A`` of one worker, on all ranks."""
        offset = [d * self.radii.to(d).unsqueeze(-1) for d in self.directions]
        for row in offset:
            self._transport.broadcast(row, worker)
        return offset

    def gather(self, values: Tensor) -> Tensor:
        """Return the values of all workers, of shape ``batch`` on each."""
        return self._transport.gather(values.unsqueeze(-1))[:, 0]

    def _offset(self) -> Rows:
        # A round in flight is applied first.
        with self._optimizer.mean_model.exactly(), self._optimizer.averaged("local"):
            means = self._values()
        return [row.sub_(mean) for row, mean in zip(self._values(), means, strict=True)]

    def _values(self) -> Rows:
        self._x.load()
        return [row.clone() for row in self._x.rows]

    def _length(self, rows: Rows) -> Tensor:
        return self.dots(rows, rows).sqrt()

    def _normalised(self, rows: Rows) -> Rows:
        length = self._length(rows).clamp(min=1e-30)
        return [row.div_(length.to(row).unsqueeze(-1)) for row in rows]

    def dots(self, a: Rows, b: Rows) -> Tensor:
        """Return the dot product of two directions of each worker, shape ``batch``."""
        counted = [i for i in range(len(a)) if i not in self._x.uncounted]
        each = [(a[i].double() * b[i].double()).sum(-1).cpu() for i in counted]
        return total(torch.stack(each).sum(0).unsqueeze(-1), self._optimizer.workers.shards)[..., 0]
