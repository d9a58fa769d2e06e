"""Jobs that change their method at drawn steps, and what each of their steps has to compute."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from consensus_opt import (
    Method,
    controlled_streaming,
    diloco,
    gossip_sgd,
    local_sgd,
    quantized_gradients,
    streaming,
)
from consensus_opt.gradient_sync.reference import Reference
from consensus_opt.rounds import reference
from consensus_opt.topology import Ring
from tests.support.problems import loss_of, mlp

RANKS, STEPS, MOMENTUM = 4, 14, 0.5
IDENTICAL = {"exact": quantized_gradients(32), "8 bits": quantized_gradients(8)}
LOCAL = {
    "controlled streaming": controlled_streaming(),
    "streaming": streaming(1, pull=1.0, compress=None),
    "local SGD": local_sgd(2),
    "gossip": gossip_sgd("ring", period=2),
    "DiLoCo": diloco(2),
}
METHODS: dict[str, Method] = IDENTICAL | LOCAL
_LOCAL_NAMES = list(LOCAL)


def rate(updates: int) -> float:
    """The schedule, which counts only the steps that did not overflow."""
    return 0.2 / (1 + 0.2 * updates)


def mean_for_all(x: Tensor) -> Tensor:
    """Give every worker, which is a row, the mean of all."""
    return x.mean(0).expand_as(x).clone()


@dataclass(frozen=True)
class Plan:
    """A job of four ranks.

    Attributes:
        changes: The new method, by the step before which the script asks for it.
        resume: The step before which the script saves, and at which a second job resumes.
        saves_first: Whether it saves before a change at that step, and not after it.
        overflow: The step in which a rank overflows, and that rank.
    """

    replica_size: int
    first: str
    changes: dict[int, str] = field(default_factory=dict)
    resume: int = 0
    saves_first: bool = False
    overflow: tuple[int, int] | None = None

    def method_at(self, step: int) -> str:
        earlier = [each for each in self.changes if each <= step]
        return self.changes[max(earlier)] if earlier else self.first


def draw(seed: int, can_overflow: bool) -> Plan:
    """Return a plan that changes the family at least twice; four seeds in a row begin unalike."""
    chance = random.Random(seed)
    names = []
    is_local = seed % 2 == 0
    repeats_family = chance.randint(1, 4)
    for number in range(5):
        is_local ^= number not in (0, repeats_family)
        family = _LOCAL_NAMES if is_local else list(IDENTICAL)
        turn = family[(seed + number) % len(family) :] + family
        names.append(next(name for name in turn if name not in names[-1:]))
    steps = sorted(chance.sample(range(1, STEPS - 1), 4))
    resume = min(chance.choice(steps) + chance.choice([0, 0, 1, 2]), STEPS - 1)
    overflow = chance.choice(steps) - chance.choice([0, 1, 1]), chance.choice([0, 3])
    return Plan(
        replica_size=1 + seed // 2 % 2,
        first=names[0],
        changes=dict(zip(steps, names[1:], strict=True)),
        resume=resume,
        saves_first=chance.random() < 0.5,
        overflow=overflow if can_overflow else None,
    )


class Oracle:
    """Follows a job in plain arithmetic, with one row for each worker.

    It takes each step from the job's own weights, so rounding errors do not grow.
    """

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._workers = RANKS // plan.replica_size
        self._model = mlp()
        self._momentum = torch.zeros(self._workers, len(flat(self._model.parameters())))
        self._updates = [0] * self._workers
        self._begin(plan.first, 0)

    def _begin(self, name: str, step: int) -> None:
        self._name = name
        self._began = step
        self._start: Tensor | None = None
        self._outer_momentum = torch.zeros(())
        parameters = self._model.parameters()
        self._quantizers = [Reference.of(p, self._workers, bits=8) for p in parameters]

    def change(self, step: int, x: Tensor) -> Tensor:
        """Return the weights after the change before this step."""
        if self._name == "streaming" and step > self._began:  # a round is in flight
            x = mean_for_all(x)
        name = self._plan.changes[step]
        if name in (*IDENTICAL, "DiLoCo"):
            x = mean_for_all(x)
            self._momentum = mean_for_all(self._momentum)
            self._updates = [self._updates[0]] * self._workers
        self._begin(name, step)
        return x

    def step(self, step: int, x: Tensor) -> Tensor:
        """Return the weights after a step from these."""
        gradients = torch.stack([self._gradient(m, step, x_m) for m, x_m in enumerate(x)])
        overflows = self._overflows(step)
        if self._name in IDENTICAL and not overflows:
            gradients = self._mean(gradients).expand_as(x)
        if self._start is None:
            self._start = x[0]
        if self._name == "streaming":
            x = mean_for_all(x)
        x = x.clone()
        for m in set(range(self._workers)) - overflows:
            self._momentum[m] = MOMENTUM * self._momentum[m] + gradients[m]
            x[m] -= rate(self._updates[m]) * self._momentum[m]
            self._updates[m] += 1
        return self._round(x) if (step + 1) % 2 == 0 else x

    def _overflows(self, step: int) -> set[int]:
        overflow = self._plan.overflow
        if overflow is None or overflow[0] != step:
            return set()
        if self._name in IDENTICAL:
            return set(range(self._workers))
        return {overflow[1] // self._plan.replica_size}

    def _gradient(self, worker: int, step: int, values: Tensor) -> Tensor:
        nn.utils.vector_to_parameters(values.clone(), self._model.parameters())
        size = self._plan.replica_size
        ranks = range(worker * size, (worker + 1) * size)
        loss = torch.stack([loss_of(self._model, rank, step) for rank in ranks]).mean()
        return flat(torch.autograd.grad(loss, list(self._model.parameters())))

    def _mean(self, gradients: Tensor) -> Tensor:
        if self._name == "exact":
            return gradients.mean(0)
        parts = gradients.split([p.numel() for p in self._model.parameters()], dim=1)
        pairs = zip(self._quantizers, parts, strict=True)
        return torch.cat([quantizer.mean(part.unbind()) for quantizer, part in pairs])

    def _round(self, x: Tensor) -> Tensor:
        if self._name == "local SGD":
            return mean_for_all(x)
        if self._name == "gossip":
            weights = Ring().mixing(self._workers).weights.tolist()
            return torch.stack(reference.gossip(list(x), weights))
        if self._name == "DiLoCo":  # its outer optimizer is SGD with Nesterov's momentum
            assert self._start is not None
            change = self._start - x.mean(0)
            self._outer_momentum = 0.9 * self._outer_momentum + change
            self._start = self._start - 0.7 * (change + 0.9 * self._outer_momentum)
            return self._start.expand_as(x)
        return x


def flat(tensors: Iterator[Tensor] | Sequence[Tensor]) -> Tensor:
    return torch.cat([each.detach().float().flatten() for each in tensors])
