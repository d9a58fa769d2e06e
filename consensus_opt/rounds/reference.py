"""Reference implementations of the methods with local steps, in plain loops.

The package computes the same results, and ``verify`` and the tests compare it with these functions.
They lead from ``gossip`` up to ``controlled_streaming``. A worker is one tensor, or one row of
``x``.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

Workers = list[Tensor]
BLOCK = 256  # values that share a scale
PARTS = 256  # of the model, sent in turn


def gossip(x: Workers, weights: Sequence[Sequence[float]]) -> Workers:
    """Give worker m the mean of its neighbours, weighted by row m of the mixing matrix."""
    return [torch.stack([w * x[j] for j, w in enumerate(row)]).sum(0) for row in weights]


def dppf(x: Workers, pull: float, push: float) -> Workers:
    """Pull every worker toward the mean, and push it away: it settles at ``push / pull``."""
    mean = torch.stack(x).mean(0)
    return [x_m + pull * (mean - x_m) + push * (x_m - mean) / torch.dist(x_m, mean) for x_m in x]


def streaming(
    x: Workers, update: Callable[[int, Tensor, Tensor], Tensor], parts: int, pull: float, steps: int
) -> Workers:
    """In each step, average one part of the model while the gradients are computed.

    ``update(m, x_m, at)`` steps from ``x_m`` with the gradient at ``at``: the values from before
    the round, which was still in flight during the backward pass.
    """
    size = len(x[0])
    for clock in range(steps):
        turn = clock % parts
        mean = torch.stack(x).mean(0)
        is_sent = torch.zeros(size, dtype=torch.bool)
        is_sent[size * turn // parts : size * (turn + 1) // parts] = True
        x = [update(m, x_m + pull * (mean - x_m) * is_sent, x_m) for m, x_m in enumerate(x)]
    return x


def controlled_streaming(
    x: Tensor,
    messages: Messages,
    control: Control,
    update: Callable[[Tensor, Tensor, float, float], Tensor],
    rates: Sequence[float],
    delay: int,
) -> Iterator[tuple[Tensor, float, int, float, float]]:
    """Yield after each step: x, the share sent, the exchanges waited for, the distance, its target.

    ``update(x, at, lr, shortfall)`` steps all workers, as in ``streaming``, at each of the positive
    ``rates``, and divides decoupled weight decay by the shortfall.

    It leaves out the rescaling of Adam's ``beta2`` and of RMSprop's ``alpha``, a ``max_bytes``
    below one exchange, and weights that the script writes.
    """
    turn = 1  # part 0 left before the first step, when the workers were identical
    in_flight = [(delay - 1, 1, 0 * x)]  # the step in which it is due, its parts, its change of x
    for step, lr in enumerate(rates):
        before = messages.apply(x, [change for due, _, change in in_flight if due == step])
        plan = control.plan()
        settings = control.translate(plan, lr, max(rates[: max(step, 1)]))
        x = after = update(before, x, *settings)

        latest = step + min(delay, PARTS // plan.parts)  # no round overtakes an earlier one
        in_flight = [(min(due, latest), k, change) for due, k, change in in_flight if due > step]
        parts = min(plan.parts, PARTS - sum(k for _, k, _ in in_flight))  # none is in flight twice
        bits = messages.in_turn(turn, parts) * (1 if in_flight else plan.bits)
        in_flight.append((latest, parts, messages.exchange(x, bits, plan)))
        turn = (turn + parts) % PARTS
        if plan.waits:
            x = messages.apply(x, [change for _, _, change in in_flight])
            in_flight = []
            for _ in range(plan.waits - 1):
                whole = messages.in_turn(turn, PARTS)
                x = messages.apply(x, [messages.exchange(x, whole, plan._replace(pull=1.0))])

        positions = sketch(before if plan.waits else after, 64)  # where gradients are computed
        distance = rms_norm(positions - positions.mean(0))
        control.rms = rms_norm(positions) / math.sqrt(BLOCK * messages.blocks)
        target = control.target(after - before, lr / max(rates[: step + 1]))
        target = control.steer(distance, target)
        yield x, parts / PARTS, plan.waits, distance, target


class Plan(NamedTuple):
    """What a step sends: ``parts`` parts of the model in turn, with ``bits`` bits per parameter.

    ``waits`` is the number of exchanges that the step waits for. ``pull`` and ``mean_gain`` scale
    the quantized values of each worker and of their mean.
    """

    parts: int
    waits: int
    pull: float
    mean_gain: float
    bits: int = 1


class Control:
    """The controller of ``controlled_streaming(target=multiple, translate=False)``.

    The level is the share that a step sends; above 1 it waits for ``ceil(level - 1)`` exchanges.
    """

    def __init__(self, multiple: float, max_bits: int = 4) -> None:
        self.multiple = multiple
        self.max_level = 1.0 + max_bits
        self.level = min(0.5 if multiple > 1 else 3.0, self.max_level)
        self.smoothed = self.weight = self.peak = 0.0  # of the target's unit
        self.rms = 0.0  # of the parameters

    def plan(self) -> Plan:
        """Return the plan of the next step. The first of several exchanges overshoots."""
        waits = math.ceil(self.level - 1)
        pull = 1.5 if waits < 2 else 2.2 if waits == 2 else 2.6
        return Plan(min(PARTS, math.floor(self.level * PARTS)), waits, pull, 1.25 if waits else 1.0)

    def steer(self, distance: float, target: float) -> float:
        """Raise the level if the distance is above its target, or lower it; return that target."""
        factor = 2.0 if distance > 4 * target else max(distance / target, 1 / 4) ** 0.1
        self.level = min(max(rounded(self.level * factor), 1 / 64), self.max_level)
        return target

    def translate(self, plan: Plan, lr: float, peak_lr: float) -> tuple[float, float]:
        """Return the learning rate of the next step, and the shortfall.

        The shortfall is the factor by which the workers' mean update is shorter than their own.
        """
        return lr, 1.0

    def target(self, updates: Tensor, decay: float) -> float:
        """Return the distance to hold after these updates: a multiple of the largest local step."""
        return self.multiple * self.smooth(rms_norm(sketch(updates, 32)), decay)[1]

    def smooth(self, value: float, decay: float) -> tuple[float, float]:
        """Return the moving average of the unit, and its peak without spikes."""
        self.smoothed = 0.95 * self.smoothed + 0.05 * value
        self.weight = 0.95 * self.weight + 0.05
        self.peak = max(self.peak, self.smoothed)
        now = self.smoothed / self.weight
        return now, min(max(self.peak, now), 2 * now / decay)


class DefaultControl(Control):
    """The controller of ``controlled_streaming()``, for an adaptive optimizer or for SGD."""

    def __init__(self, messages: Messages, normalizes: bool, tolerance: float = 1.0) -> None:
        super().__init__(tolerance)
        self.messages = messages
        self.normalizes = normalizes
        self.level = 0.5 if normalizes else 3.0
        self.mean: Tensor | None = None  # the sketch of the last mean update
        self.persistence = 0.9
        self.coherence = 1.0
        self.direction = torch.zeros(32).double()  # of the mean gradient, as a sketch
        self.peak_lr = self.cosine = self.agreement = self.seen = 0.0

    def note_gradients(self, sketches: Tensor, lr: float) -> None:
        """Measure whether the mean gradient keeps its direction; an ``update`` calls this."""
        mean = torch.nn.functional.normalize(sketches.double()).mean(0)
        cosine = float(torch.cosine_similarity(mean, self.direction, 0))
        self.cosine = 0.0 if lr > self.peak_lr else rounded(0.95 * self.cosine + 0.05 * cosine)
        self.peak_lr, self.direction = max(self.peak_lr, lr), 0.98 * self.direction + mean
        self.agreement = rounded(0.95 * self.agreement + (1 - 0.95) * float(mean @ mean))
        self.seen = rounded(0.95 * self.seen + (1 - 0.95))

    def plan(self) -> Plan:
        """Return the next step's plan: one message, with gains that follow the persistence."""
        plan = super().plan()
        if self.messages.weights is not None:
            return plan
        plan = plan._replace(pull=self.by_momentum(1.5), mean_gain=self.by_momentum(1.5))
        return plan._replace(waits=1, bits=plan.waits) if plan.waits else plan

    def translate(self, plan: Plan, lr: float, peak_lr: float) -> tuple[float, float]:
        """Make up for the shortfall, up to a cap that headroom lifts; SGD keeps its settings."""
        if not self.normalizes:
            return lr, 1.0
        squared = rounded(self.coherence ** -self.by_momentum(1.25))
        n = len(self.messages.r)
        shortfall = math.sqrt(min(n, max(1.0, squared)))
        cap = peak_lr * (1.0 if not plan.waits or lr > peak_lr else 2.5 if lr == peak_lr else 1.7)
        rate = max(1.0, min(shortfall, max(cap, 0.003 * self.rms) / lr))
        whole = max(shortfall, math.sqrt(min(n, self.seen / (self.agreement or 1))))
        lift = min(1.0, max(0.0, self.cosine / 0.04 + (lr == self.peak_lr)))
        return lr * (rate + lift * (whole - rate)), shortfall + lift * (whole - shortfall)

    def target(self, updates: Tensor, decay: float) -> float:
        """Return the distance to hold after these updates: a multiple of the mean's stride."""
        sketches = sketch(updates, 32)
        mean = sketches.mean(0)
        norm = rounded(float(mean.norm()))
        rate = 0.05 / (0.95 * self.weight + 0.05)
        coherence = norm**2 / float(sketches.square().sum(1).mean())
        self.coherence = rounded(self.coherence + rate * (coherence - self.coherence))
        if self.mean is not None:
            cosine = float(mean @ self.mean / (norm * self.mean.norm()))
            self.persistence = rounded(self.persistence + rate * (cosine - self.persistence))
        self.mean = mean
        now, peak = self.smooth(norm * (1 + max(0.0, self.persistence)), decay)
        multiple = 0.6 if self.messages.weights is None else 0.9
        return rounded(self.multiple * multiple * peak * (now / peak) ** 0.5)

    def steer(self, distance: float, target: float) -> float:
        """Send up to the whole model in the background; block only for a looser target."""
        highest = self.by_momentum(2) if self.normalizes and self.messages.weights is None else 1
        blocking = rounded(1.5 ** max(1, min(self.level, highest)) * target)
        if self.level > 1 or (self.level == 1 and distance > blocking):
            return super().steer(distance, blocking)
        super().steer(distance, target)
        self.level = min(self.level, 1.0)
        return target

    def by_momentum(self, most: float) -> float:
        """Return a factor that is 1 without momentum, and ``most`` with Adam's usual momentum."""
        return rounded(1 + min(1.0, max(0.0, self.persistence / 0.9)) * (most - 1))


class Messages:
    """One-bit exchanges of ``x``, made of tensors of these sizes; gossip if there are weights."""

    def __init__(self, x: Tensor, sizes: Sequence[int], weights: Tensor | None = None) -> None:
        self.weights = weights
        self.r = x.clone()  # the reference
        self.e = torch.zeros_like(x[0])  # the residual of the mean
        self.c = torch.zeros_like(x)  # in gossip, sum_j W[m, j] (r_j - r_m)
        lengths = torch.tensor([min(BLOCK, k - i) for k in sizes for i in range(0, k, BLOCK)])
        self.is_value = torch.arange(BLOCK) < lengths[:, None]  # tensors share no block
        self.places = self.is_value.flatten().cumsum(0).view(-1, BLOCK) - 1  # in x; padding repeats
        self.owners = len(x) if len(x) > 2 and weights is None else 1
        self.group = self.is_value.nonzero()[:, 0] // self.owners  # it has a block for each owner
        self.blocks = (int(self.group[-1]) + 1) * self.owners

    def in_turn(self, first: int, parts: int) -> Tensor:
        """Return one bit for the values of these parts, and none for the others."""
        part = ((self.group + 1) * PARTS - 1) // (self.group[-1] + 1)
        return ((part - first) % PARTS < parts).long()

    def exchange(self, x: Tensor, bits: Tensor, plan: Plan) -> Tensor:
        """Send ``q = pull Q(x - r)`` in these bits; move r, and return x's change."""
        if self.weights is not None:
            q, _ = self.in_bits(x - self.r, bits, 1.0)
            self.r += q
            for j, q_j in enumerate(q):
                self.c += self.weights[:, j, None] * (q_j - q)
            return self.c * bits
        q, first = self.in_bits(x - self.r, bits, plan.pull)
        mean = q.mean(0)
        if len(x) > 2:  # two swap their q; of more, a block's owner quantizes its mean too
            exact = mean + self.e
            is_sparse = (first[:, self.places] == 0).any(-1, keepdim=True).all(0)  # else by chance
            mean, _ = self.in_bits(exact, bits, plan.mean_gain, is_sparse)
            self.e = torch.where(bits > 0, (exact - mean).bfloat16(), self.e)
        self.r += mean * (1.0 if plan.waits else 1 / plan.pull)
        return mean - q

    def in_bits(
        self, values: Tensor, bits: Tensor, gain: float, is_sparse: Tensor | bool = True
    ) -> tuple[Tensor, Tensor]:
        """Return the sum of all bits, and the first, which overshoots if others correct it."""
        first = 0 * values
        for count, more in enumerate((1.0, 1.27, 1.5, 1.62), 1):
            first = torch.where(bits == count, self.quantize(values, gain * more, is_sparse), first)
        q = total = first
        for count in 2, 3, 4:
            values = values - q
            q = self.quantize(values, 1.0, is_sparse) * (bits >= count)
            total = total + q
        return total, first

    def apply(self, x: Tensor, changes: Sequence[Tensor]) -> Tensor:
        """Return x after these exchanges. Over a graph, the pull is 0.75 and comes only now."""
        for change in changes:
            x = x.add(change, alpha=1.0 if self.weights is None else 0.75)
        return x

    def quantize(self, values: Tensor, gain: float, is_sparse: Tensor | bool) -> Tensor:
        """Return ``gain mean|v| sign(v)``; with zeros or outliers, 0 or ``sum v^2 / sum |v|``."""
        v = values[..., self.places] * self.is_value
        total = v.abs().sum(-1, keepdim=True)
        mean = total / self.is_value.sum(-1, keepdim=True)
        s = (v.square().sum(-1, keepdim=True) / total).nan_to_num()
        has_zeros = ((v == 0) & self.is_value).any(-1, keepdim=True) & is_sparse
        side = torch.where((v * v.abs()).sum(-1, keepdim=True) < 0, -s, s)  # of more energy
        one_sided = side * ((v > side / 2) != (side < 0))  # whichever is nearer
        symmetric = gain * torch.where(v > 0, mean, -mean)
        q = torch.where(has_zeros | (mean <= 0.3 * s), one_sided, symmetric)
        q = (q.bfloat16().view(torch.int16) & -2).view(torch.bfloat16)  # the last bit is a flag
        return q[..., self.is_value].float()


def sketch(x: Tensor, size: int) -> Tensor:
    """Sum each row with random signs into ``size`` bins. Of a large model, a sample is summed."""
    x = torch.nn.functional.pad(x, (0, -x.shape[1] % 64))
    signs = torch.from_numpy(np.random.RandomState(0).choice([-1, 1], x.shape[1]))
    return (signs * x).view(len(x), -1, size).sum(1).double()


def rms_norm(rows: Tensor) -> float:
    """Return the root mean square of the workers' norms, to 4 digits."""
    return rounded(float(rows.square().sum(1).mean().sqrt()))


def rounded(value: float) -> float:
    """Round to 4 digits, as the package does with every number that the controller decides by."""
    return float(f"{value:.3e}")
