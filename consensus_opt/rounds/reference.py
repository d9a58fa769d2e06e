"""The methods in plain loops, up to ``controlled_streaming()``: the package computes the same.

A worker is one tensor, or one row of ``x``. Only the tests import this module, as their oracle.
"""

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

Workers = list[Tensor]
BLOCK = 256  # values that share a scale
PARTS = 256  # of the model, sent in turn


def train(
    x: Workers,
    update: Callable[[int, Tensor], Tensor],
    run_round: Callable[[Workers], Workers],
    period: int,
    steps: int,
) -> Workers:
    """Let each worker m take steps of its own, with a round after every ``period`` of them."""
    for clock in range(1, steps + 1):
        x = [update(m, x_m) for m, x_m in enumerate(x)]
        if clock % period == 0:
            x = run_round(x)
    return x


def local_sgd(x: Workers) -> Workers:
    """Give every worker the mean of all."""
    return [torch.stack(x).mean(0) for _ in x]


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


def one_bit(x: Workers, reference: Tensor, pull: float) -> tuple[Workers, Tensor]:
    """Let two workers swap the signs of one block; return them and their new reference."""
    sent = [(x_m - reference).sign() * (x_m - reference).abs().mean() for x_m in x]
    mean = torch.stack(sent).mean(0)
    return [x_m + pull * (mean - q_m) for x_m, q_m in zip(x, sent, strict=True)], reference + mean


def controlled_streaming(
    x: Tensor,
    messages: "Messages",
    update: Callable[[Tensor, Tensor, float], Tensor],
    rates: Sequence[float],
    target: float,
    delay: int,
) -> Iterator[tuple[Tensor, float, int, float, float]]:
    """Yield after each step: x, the share sent, the exchanges waited for, the distance, its target.

    ``update(x, at, lr)`` steps all workers, as in ``streaming``, at each of the positive ``rates``.
    ``target`` is in units of the largest local step, as that of ``controlled_streaming(target=)``.
    The level is the share that a step sends; above 1 it waits for ``ceil(level - 1)`` exchanges.
    Control sets ``level <- level (distance / target)^0.1``.

    Left out: the default target with its bits by part, ``max_bytes``, translated settings, and
    weights that the script writes.
    """
    level = 0.5 if target > 1 else 3.0
    turn = 1  # part 0 left before the first step, when the workers were identical
    in_flight = [(delay - 1, 1, 0 * x)]  # the step in which it is due, its parts, its change of x
    smoothed = weight = peak = 0.0  # of the norm of a local step
    for step, lr in enumerate(rates):
        before = messages.apply(x, [change for due, _, change in in_flight if due == step])
        x = after = update(before, x, lr)

        waits = math.ceil(level - 1)
        parts = min(PARTS, math.floor(level * PARTS))
        latest = step + min(delay, PARTS // parts)  # no round overtakes an earlier one
        in_flight = [(min(due, latest), k, change) for due, k, change in in_flight if due > step]
        parts = min(parts, PARTS - sum(k for _, k, _ in in_flight))  # no part is in flight twice
        pull = 1.5 if waits < 2 else 2.2 if waits == 2 else 2.6  # the first of several overshoots
        in_flight.append((latest, parts, messages.exchange(x, turn, parts, pull, waits > 0)))
        turn = (turn + parts) % PARTS
        if waits:
            x = messages.apply(x, [change for _, _, change in in_flight])
            in_flight = []
            for _ in range(waits - 1):
                x = messages.apply(x, [messages.exchange(x, turn, PARTS, 1.0, waits=True)])

        positions = sketch(before if waits else after, 64)  # where gradients are computed
        distance = rms_norm(positions - positions.mean(0))
        smoothed = 0.95 * smoothed + 0.05 * rms_norm(sketch(after - before, 32))
        weight = 0.95 * weight + 0.05
        peak = max(peak, smoothed)
        now = smoothed / weight
        goal = target * min(max(peak, now), 2 * now * max(rates[: step + 1]) / lr)
        factor = 2.0 if distance > 4 * goal else max(distance / goal, 1 / 4) ** 0.1
        level = min(max(float(f"{level * factor:.3e}"), 1 / 64), 1 + 4)  # 4 exchanges at most
        yield x, parts / PARTS, waits, distance, goal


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
        owners = len(x) if len(x) > 2 and weights is None else 1
        group = self.is_value.nonzero()[:, 0] // owners  # a group has one block for each owner
        self.part = ((group + 1) * PARTS - 1) // (group[-1] + 1)

    def exchange(self, x: Tensor, first: int, parts: int, pull: float, waits: bool) -> Tensor:
        """Send parts of ``q = pull Q(x - r)``; move r, and return x's change: ``mean(q) - q``."""
        is_sent = (self.part - first) % PARTS < parts
        if self.weights is not None:
            q = self.quantize(x - self.r, 1.0) * is_sent
            self.r += q
            for j, q_j in enumerate(q):
                self.c += self.weights[:, j, None] * (q_j - q)
            return self.c * is_sent
        q = self.quantize(x - self.r, pull) * is_sent
        mean = q.mean(0)
        if len(x) > 2:  # two swap their q; of more, a block's owner sends its mean in one bit too
            exact = mean + self.e
            is_sparse = (q[:, self.places] == 0).any(-1, keepdim=True).all(0)  # else 0 is by chance
            mean = self.quantize(exact, 1.25 if waits else 1.0, is_sparse) * is_sent
            self.e = torch.where(is_sent, (exact - mean).bfloat16(), self.e)
        self.r += mean if waits else mean * (1 / pull)
        return mean - q

    def apply(self, x: Tensor, changes: Sequence[Tensor]) -> Tensor:
        """Return x after these exchanges. Over a graph, the pull is 0.75 and comes only now."""
        for change in changes:
            x = x.add(change, alpha=1.0 if self.weights is None else 0.75)
        return x

    def quantize(self, values: Tensor, gain: float, is_sparse: Tensor | bool = True) -> Tensor:
        """Return ``gain mean|v| sign(v)``; with zeros or outliers, 0 or ``sum v^2 / sum |v|``."""
        v = values[..., self.places] * self.is_value
        total = v.abs().sum(-1, keepdim=True)
        mean = total / self.is_value.sum(-1, keepdim=True)
        s = (v.norm(dim=-1, keepdim=True) ** 2 / total).nan_to_num()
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
    return float(f"{rows.square().sum(1).mean().sqrt():.3e}")
