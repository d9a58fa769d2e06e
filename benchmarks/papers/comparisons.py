"""What is compared: the methods of each paper, and the tasks at the size that two cores allow."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Literal

from torch import nn
from torch.optim import SGD, AdamW, Optimizer

from benchmarks.common import models
from benchmarks.common.store import Run
from benchmarks.common.unscaled import WITHOUT_COLUMNS
from consensus_opt import (
    GradientNorm,
    Method,
    consensus_control,
    controlled_streaming,
    dppf,
    gossip_sgd,
    local_sgd,
    quadratic_sync,
    quantized_gradients,
)
from consensus_opt.methods.schedules import Constant

DDP = "DDP"
OURS = "controlled_streaming()"
QUANTIZED = WITHOUT_COLUMNS
IN_STEPS = "controlled_streaming(target=0.33)"
FIRST_PHASE, SECOND_PHASE = "ring, control in the first phase", "ring, control in the second phase"
DRAWN = ("ring", FIRST_PHASE, SECOND_PHASE)
"""The methods whose consensus distance the picture shows."""
AS_IN_PAPER, TUNED_DDP, TUNED_DPPF = "DPPF, the paper's strengths", "DDP, tuned", "DPPF, tuned"
PERIOD = 4
ALPHA, LAMBDA, QSR = 0.1, 0.5, 0.31
"""DPPF's paper for CIFAR-10: pull, push, and QSR's coefficient divided by the peak rate."""


@dataclass(frozen=True)
class Comparison:
    """A task, and the methods that train it.

    Attributes:
        methods: Each takes the settings of a run. None is an all-reduce of the gradients.
        rate: The peak learning rate, or the first that tuning tries.
        decay: The weight decay of all methods that do not tune it.
        schedule: Its name for `lr_factor`, and the share of the steps that warm up.
        batch: Of one worker.
        side: Of an image, in pixels.
        held_out: Training images that no run trains on; tuning chooses by their accuracy.
        sizes: Images and epochs. The first with which DDP counts as trained is taken, or the last.
        trained_at: DDP counts as trained from this accuracy in %, on "train" or "test".
        tunes: What is tuned: each method's "rate", or the "regularization" of DDP and DPPF.
        tuned_as: Methods whose rate is not tuned, and whose rate they take.
    """

    title: str
    methods: Mapping[str, Callable[[Run], Method] | None]
    model: Callable[[], nn.Module]
    optimizer: Callable[..., Optimizer]
    rate: float
    decay: float
    schedule: tuple[str, float]
    workers: int
    batch: int
    sizes: Sequence[tuple[int, int]]
    side: int = 16
    held_out: int = 5_000
    trained_at: tuple[str, float] = ("train", 0)
    seeds: Sequence[int] = (1, 2, 3)
    tunes: Literal["rate", "regularization"] | None = None
    tuned_as: Mapping[str, str] = field(default_factory=dict)


_NESTEROV = partial(SGD, momentum=0.9, nesterov=True, fused=True)
_ADAMW = partial(AdamW, fused=True)
_CONTROL = Comparison(
    title="ResNet, 32 workers",
    methods={
        DDP: None,
        "ring": lambda _: gossip_sgd("ring"),
        "ring, at DDP's rate": lambda _: gossip_sgd("ring"),
        FIRST_PHASE: lambda _: consensus_control("ring"),
        # The rate is a tenth there, so a tenth of the default target is as tight.
        SECOND_PHASE: lambda _: consensus_control("ring", GradientNorm(0.025), (0.5, 0.75)),
        IN_STEPS: lambda _: controlled_streaming(target=0.33),
    },
    tunes="rate",
    tuned_as={"ring, at DDP's rate": DDP, SECOND_PHASE: "ring", IN_STEPS: DDP},
    model=partial(models.resnet8, channels=3),
    optimizer=_NESTEROV,
    rate=0.8,
    decay=1e-4,
    schedule=("step", 0.1),
    workers=32,
    batch=32,
    sizes=[(45_000, 15)],
)

_SHORT = {
    DDP: None,
    "local SGD": lambda _: local_sgd(PERIOD),
    "QSR, coefficient 2 x the rate": lambda run: quadratic_sync(2 * run["lr"], PERIOD),
    "DPPF": lambda _: dppf(PERIOD),
    "DPPF, streamed": lambda _: dppf(PERIOD, stream=True),
}
_AT_DDPS_RATE = {f"{name}, at DDP's rate": _SHORT[name] for name in ("local SGD", "DPPF")}
"""For the ResNet, where tuning gives them a lower rate than DDP."""
_UNDERFIT_RESNET = replace(
    _CONTROL,
    title="ResNet that underfits",
    methods=_SHORT | _AT_DDPS_RATE,
    tuned_as={"DPPF, streamed": "DPPF", **dict.fromkeys(_AT_DDPS_RATE, DDP)},
    rate=0.2,
    decay=5e-4,
    schedule=("cosine", 0.05),
    workers=4,
    batch=64,
    sizes=[(10_000, 40)],
)
_UNDERFIT_VIT = replace(
    _UNDERFIT_RESNET,
    title="ViT that underfits",
    methods=_SHORT,
    model=partial(models.ViT, 3, 16, 10, width=80, patch=4),
    optimizer=_ADAMW,
    rate=0.002,
    decay=0.05,
)

_FITTED_RESNET = Comparison(
    title="ResNet that fits its images",
    methods={
        DDP: None,
        "local SGD": lambda _: local_sgd(PERIOD),
        "QSR": lambda run: quadratic_sync(QSR * run["lr"], PERIOD),
        "the pull alone": lambda _: dppf(PERIOD, alpha=ALPHA, lam=0),
        AS_IN_PAPER: lambda _: dppf(PERIOD, alpha=ALPHA, lam=LAMBDA),
        "the same, streamed": lambda _: dppf(PERIOD, alpha=ALPHA, lam=LAMBDA, stream=True),
        "dppf()": lambda _: dppf(PERIOD),
        "DPPF, up to a fifth of the norm": lambda _: dppf(PERIOD, radius=10, pull=Constant(ALPHA)),
        TUNED_DDP: None,
        TUNED_DPPF: lambda run: dppf(PERIOD, alpha=ALPHA, lam=ALPHA * run["radius"]),
    },
    tunes="regularization",
    model=_CONTROL.model,
    optimizer=partial(SGD, momentum=0.9, fused=True),  # with rate and decay as in the paper
    rate=0.1,
    decay=1e-3,
    schedule=("cosine", 0),
    workers=4,
    batch=32,
    sizes=[(3_072, 160), (2_048, 240), (1_536, 320)],  # the same number of steps
    held_out=20_000,
    trained_at=("train", 99.5),  # so that the other seeds reach 99
)
_FITTED_VIT = replace(
    _FITTED_RESNET,
    title="ViT that fits its images",
    model=_UNDERFIT_VIT.model,
    optimizer=_ADAMW,
    rate=0.002,
    decay=0.1,
    schedule=("cosine", 0.05),
)

_RESNET20 = Comparison(
    title="ResNet-20, 8 workers",
    methods={
        DDP: None,
        QUANTIZED: lambda _: quantized_gradients(),
        OURS: lambda _: controlled_streaming(),
    },
    model=partial(models.ResNet20, 3, 10, "batch"),
    optimizer=_NESTEROV,
    rate=0.2,
    decay=5e-4,
    schedule=("cosine", 0.1),
    workers=8,
    batch=32,
    sizes=[(50_000, 18), (50_000, 24)],
    side=32,
    held_out=0,
    trained_at=("test", 88),
    seeds=(1, 2),
)

COMPARISONS = {
    "control": _CONTROL,
    "fitted_resnet": _FITTED_RESNET,
    "fitted_vit": _FITTED_VIT,
    "dppf_resnet": _UNDERFIT_RESNET,
    "dppf_vit": _UNDERFIT_VIT,
    "resnet20": _RESNET20,
}
