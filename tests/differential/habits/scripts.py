"""Draws the habits of an unedited script, and holds its model, data and optimizers.

Nothing in this file, in ``libraries.py``, ``loop.py`` or ``frameworks.py`` imports the package.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

RANKS = 4
STEPS = 64
INTERVAL = 8
"""A script evaluates after so many batches."""
BAD_STEPS = {0: 3, 13: 1, 14: 1, 35: 2}
"""The batches that are not finite, each with the rank that has it."""
LATE = 21
"""From this batch on, the habits that are called late set in."""
METHODS = "auto(link=30)", "dppf(4, lam=0.01)", "auto(link=3)", "local_sgd(3)"
_WIDTH = 12


@dataclass(frozen=True)
class Script:
    """The habits of one script, and the options of the prefix for it.

    Attributes:
        method: The value of ``--method``.
        replica_size: The value of ``--replica-size``.
        evaluator: Who evaluates: "all", "all, and stops early" or "rank 0".
        evaluation: How: in "no_grad", in "inference_mode", "with gradients" or "without eval()".
        bad_batch: What is infinite in ``BAD_STEPS``: "nothing", the "gradient" or the "input".
        guard: What makes it skip an update: the gradients' "norm", a "scaler", or the mean "loss".
        update: "adam", "sgd", or one of ``FALLBACKS``.
        has_batch_norm: Whether the model has running statistics.
        writes_buffer: Whether each rank fills a buffer from its first batch, and again later.
        extra: What else each step does: "nothing", "teacher", "clamp" or "moving average".
        goes_back: Whether it loads its best model in the middle of training.
        passes: The backward passes of a step.
    """

    method: str = "auto"
    replica_size: int = 1
    evaluator: str = "all"
    evaluation: str = "no_grad"
    bad_batch: str = "nothing"
    guard: str = "norm"
    update: str = "adam"
    has_batch_norm: bool = False
    writes_buffer: bool = False
    extra: str = "nothing"
    goes_back: bool = False
    passes: int = 1

    @property
    def has_local_steps(self) -> bool:
        return not self.method.startswith("auto")


FALLBACKS = "shares work", "shares work late", "master copies", "join"
_ANYWHERE: dict[str, tuple[Any, ...]] = {
    "method": METHODS,
    "replica_size": (1, 2),
    "evaluator": ("all", "all, and stops early", "rank 0"),
    "evaluation": ("no_grad", "inference_mode", "with gradients", "without eval()"),
    "bad_batch": ("nothing", "gradient", "input"),
    "guard": ("norm", "scaler", "loss"),
    "update": ("adam", "sgd", "adam", "shares work", "adam", "sgd", "shares work late"),
    "has_batch_norm": (False, True),
    "writes_buffer": (False,),
    "extra": ("nothing", "teacher", "clamp", "moving average"),
    "goes_back": (False, False, True),
    "passes": (1, 1, 2),
}
_OF_DDP = {"writes_buffer": (False, True)}
_OF_SHARDS = {
    "evaluator": ("all", "all, and stops early"),
    "evaluation": ("no_grad", "without eval()"),
    "bad_batch": ("nothing", "gradient"),
    "update": ("adam", "sgd"),
    "extra": ("nothing", "teacher"),
}
_OF_ZERO = {"bad_batch": ("nothing", "gradient"), "guard": ("scaler",), "update": ("adam", "sgd")}
_OF_FRAMEWORKS = _OF_DDP | {
    "evaluator": ("all", "all, and stops early"),
    "evaluation": ("no_grad",),
    "guard": ("norm",),
    "extra": ("nothing", "teacher", "clamp"),
    "goes_back": (False,),
}
_CHOICES: dict[str, dict[str, tuple[Any, ...]]] = {
    "DDP": _OF_DDP | {"update": (*_ANYWHERE["update"], "master copies", "join")},
    "Accelerate": _OF_DDP | {"guard": ("norm", "loss")},
    "Horovod": {"bad_batch": ("nothing", "gradient")},
    "FSDP2": _OF_SHARDS | {"guard": ("norm", "loss")},
    "ZeRO 0": _OF_ZERO | {"update": ("adam",)},  # in fp16, the plain one hardly trains with SGD
    "ZeRO 1": _OF_ZERO,
    "ZeRO 2": _OF_ZERO,
    "ZeRO 3": _OF_SHARDS | _OF_ZERO,
    "Trainer": _OF_FRAMEWORKS,
    "Lightning": _OF_FRAMEWORKS,
}
"""What the plain library can do. Only DDP repairs the statistics of a rank with a bad input."""


def draw(engine: str, seed: int) -> Script:
    """Return a script. Successive seeds go through each habit's values in a shuffled order."""
    habits = {}
    for name, values in (_ANYWHERE | _CHOICES[engine]).items():
        cycle, turn = divmod(seed, len(values))
        habits[name] = random.Random(f"{engine} {name} {cycle}").sample(values, len(values))[turn]
    if habits["evaluation"] == "without eval()":  # that would train the statistics
        habits["has_batch_norm"] = False
    if engine.startswith("ZeRO") and habits["bad_batch"] != "nothing":  # a CPU's lacks fp16
        habits["has_batch_norm"] = False
    if habits["guard"] == "loss" and habits["bad_batch"] == "gradient":  # the loss would be finite
        habits["guard"] = "norm"
    if habits["update"] in ("master copies", "join"):
        habits |= {"guard": "norm", "goes_back": False}
    if habits["update"] == "join":  # it allows no other collective call
        habits |= {"evaluator": "rank 0", "bad_batch": "nothing", "extra": "nothing", "passes": 1}
    if habits["evaluator"] == "rank 0":
        habits["goes_back"] = False
    # Workers with their own norms would skip different steps, which ends the whole job.
    has_own_norm = habits["guard"] == "norm" and not habits["method"].startswith("auto")
    if has_own_norm and habits["update"] not in ("shares work", "master copies"):
        habits["bad_batch"] = "nothing"
    return Script(**habits)


@dataclass
class Outcome:
    """What one rank has seen and decided.

    Attributes:
        results: Its validation losses.
        decisions: Its saves and stops, and what it has read.
        updates: For each step whether it has updated the weights, and the learning rate.
        best: The validation loss of its best model, at that time and after loading it again.
        final: The validation loss of its last model.
        moving_average: That of its moving average, if it has one.
        values: That model's parameters.
        buffer: That model's buffer which is no statistic.
    """

    results: list[float] = field(default_factory=list)
    decisions: list[tuple[Any, ...]] = field(default_factory=list)
    updates: list[tuple[Any, ...]] = field(default_factory=list)
    best: tuple[float, float] | None = None
    final: float = 0.0
    moving_average: float = 0.0
    values: list[float] = field(default_factory=list)
    buffer: list[float] = field(default_factory=list)


class Network(nn.Module):
    """A regression model, which subtracts a buffer from its input."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        torch.manual_seed(0)
        norm = nn.BatchNorm1d if script.has_batch_norm else nn.LayerNorm
        self.layers = nn.Sequential(nn.Linear(_WIDTH, 32), norm(32), nn.Tanh(), nn.Linear(32, 4))
        self.register_buffer("offset", torch.zeros(_WIDTH))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layers((inputs - self.offset).to(self.layers[3].bias.dtype)).float()

    def write_buffer(self, inputs: Tensor) -> None:
        self.offset.copy_(inputs.nan_to_num(0, 0, 0).mean(0) / 4)

    @torch.no_grad()
    def clamp(self) -> None:
        self.layers[3].weight.clamp_(-0.25, 0.25)


def samples(seed: int, count: int) -> tuple[Tensor, Tensor]:
    """Return inputs and targets, whose noise leaves a loss of 0.25."""
    truth = torch.randn(_WIDTH, 4, generator=torch.Generator().manual_seed(0)) / _WIDTH**0.5
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, _WIDTH, generator=generator)
    return inputs, (inputs @ truth).tanh() + 0.5 * torch.randn(count, 4, generator=generator)


VALIDATION = samples(1, 256)


def is_bad(rank: int, step: int, part: int) -> bool:
    return part == 0 and BAD_STEPS.get(step) == rank


def batch(script: Script, rank: int, step: int, part: int) -> tuple[Tensor, Tensor]:
    inputs, targets = samples(1000 * (step + 1) + 10 * part + rank, 32)
    if script.bad_batch == "input" and is_bad(rank, step, part):
        inputs[0, 0] = torch.inf
    return inputs, targets


def training_loss(script: Script, model: Any, own: Network, place: tuple[int, int, int]) -> Tensor:
    """Return the loss of a batch, at its ``place``: the rank, the step and the pass."""
    inputs, targets = batch(script, *place)
    if script.writes_buffer and place[1:] in ((0, 0), (LATE, 0)):
        own.write_buffer(inputs)
    if script.extra == "teacher":
        with torch.no_grad():
            targets = targets.lerp(model(inputs * 0.9), 0.1)
    outputs = model(inputs)
    if script.bad_batch == "gradient" and is_bad(*place):
        outputs.register_hook(lambda gradient: gradient * torch.inf)
    return nn.functional.mse_loss(outputs, targets)


def rate(update: int) -> float:
    """Return the factor on the learning rate."""
    return min((update + 1) / 4, max(0.02, 1 - update / STEPS))


def make_optimizer(
    script: Script, parameters: Iterable[Tensor], rank: int, broadcast: Callable[..., Any]
) -> torch.optim.Optimizer:
    if script.update.startswith("shares work"):
        SharesWork.rank = rank
        SharesWork.broadcast = staticmethod(broadcast)
        SharesWork.steps_alone = LATE if script.update.endswith("late") else 0
        return SharesWork(parameters)
    if script.update == "sgd":
        return torch.optim.SGD(parameters, lr=0.1, momentum=0.8)
    return torch.optim.AdamW(parameters, lr=0.02)


class SharesWork(torch.optim.Optimizer):
    """As in Muon's reference code, one rank updates each tensor and sends it to the others."""

    rank: int
    broadcast: Any
    steps_alone: int
    """These belong to the class, because Horovod makes a new object from the groups alone."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        super().__init__(parameters, {"lr": 0.3})

    def step(self, closure: Any = None) -> Any:
        loss = closure and closure()
        is_shared = SharesWork.steps_alone <= 0
        SharesWork.steps_alone -= 1
        for group in self.param_groups:
            for index, parameter in enumerate(group["params"]):
                owner = index % RANKS
                if parameter.grad is not None and (owner == self.rank or not is_shared):
                    parameter.data.sub_(parameter.grad, alpha=group["lr"])
                if is_shared:
                    self.broadcast(parameter.data, owner)
        return loss
