"""Random trainings of stacked workers, as plain values that a failing test prints.

A case is a model (odd parameters), an optimizer, a method and a list of calls in any order.
"""

import functools
from dataclasses import dataclass, replace
from typing import Any

import hypothesis.strategies as st
import torch
from torch import Tensor, nn

from consensus_opt import (
    AllReduce,
    Every,
    Fixed,
    Force,
    Gossip,
    GradientNorm,
    Method,
    PostLocal,
    QuadraticSync,
    Sketch,
    consensus_control,
    controlled_streaming,
    dppf,
    dsgd_ac,
    gossip_sgd,
    local_sgd,
    post_local,
    quadratic_sync,
    quantized_gradients,
    streaming,
)
from consensus_opt.methods import schedules
from consensus_opt.topology import topology
from tests.support.reference_target import OfReference

DTYPES = [
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16),
    *(torch.complex64, torch.complex128),
]
LAYOUTS = ["plain", "plain", "permuted", "gaps", "workers last", "offset", "shared"]


@dataclass(frozen=True)
class Spec:
    """One parameter: ``shape`` of a worker's part, and how the workers' parts lie in memory."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    layout: str = "plain"
    frozen: bool = False

    def make(self, n: int, seed: int, before: list[nn.Parameter]) -> nn.Parameter:
        """Return the stacked parameter, of shape ``(n, *shape)``."""
        generator = torch.Generator().manual_seed(seed)
        wide = torch.complex128 if self.dtype.is_complex else torch.float64
        values = torch.randn(n, *self.shape, generator=generator, dtype=wide)
        place = self._place(n, before)
        return nn.Parameter(place.copy_(values.to(self.dtype)), requires_grad=not self.frozen)

    def _place(self, n: int, before: list[nn.Parameter]) -> Tensor:
        shape = (n, *self.shape)
        if self.layout == "shared" and before and self._can_share(before[-1], n):
            return before[-1].detach().view(shape)
        if self.layout == "permuted":
            inner = tuple(reversed(self.shape))
            return torch.empty(n, *inner, dtype=self.dtype).permute(
                0, *range(len(self.shape), 0, -1)
            )
        if self.layout == "gaps":
            return torch.empty(*shape, 2, dtype=self.dtype)[..., 0]
        if self.layout == "workers last":
            return torch.empty(*self.shape, n, dtype=self.dtype).movedim(-1, 0)
        if self.layout == "offset":
            return torch.empty(n + 1, *self.shape, dtype=self.dtype)[1:]
        return torch.empty(shape, dtype=self.dtype)

    def _can_share(self, other: nn.Parameter, n: int) -> bool:
        trained = other.requires_grad and not self.frozen
        fits = (
            trained
            and other.dtype == self.dtype
            and other.numel() == n * int(torch.Size(self.shape).numel())
        )
        return fits and other.is_contiguous()


SHAPES = st.one_of(
    st.just(()), st.lists(st.sampled_from([0, 1, 2, 3, 5]), min_size=1, max_size=4).map(tuple)
).filter(lambda shape: torch.Size(shape).numel() <= 60)
SPECS = st.builds(
    Spec,
    SHAPES,
    st.one_of(st.just(torch.float32), st.sampled_from(DTYPES)),
    st.sampled_from(LAYOUTS),
    st.sampled_from([False, False, False, False, True]),
)

Make = functools.partial[torch.optim.Optimizer]


def _optimizer(kind: str, **options: Any) -> Make:
    return functools.partial(getattr(torch.optim, kind), **options)


# eps is large because half precision has no smaller one that it can add to.
OPTIMIZERS = st.sampled_from(
    [
        _optimizer("SGD", lr=0.1),
        _optimizer("SGD", lr=0.05, momentum=0.9),
        _optimizer("SGD", lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.01),
        _optimizer("SGD", lr=0.05, momentum=0.5, dampening=0.3, maximize=True, foreach=True),
        _optimizer("Adam", lr=0.03, eps=1e-3),
        _optimizer("Adam", lr=0.03, eps=1e-3, amsgrad=True, foreach=True),
        _optimizer("AdamW", lr=0.03, eps=1e-3, weight_decay=0.1),
        _optimizer("Adagrad", lr=0.1, eps=1e-3),
        _optimizer("RMSprop", lr=0.02, eps=1e-2),
        _optimizer("RMSprop", lr=0.02, eps=1e-2, momentum=0.9, centered=False),
        _optimizer("Adamax", lr=0.03, eps=1e-3),
        _optimizer("NAdam", lr=0.03, eps=1e-3),
        _optimizer("Adadelta", lr=0.5, eps=1e-3),
    ]
)

ADAMS = ("Adam", "AdamW")

SMALL = st.integers(1, 4)
NAMES = [
    *("ring", "complete", "star", "torus", "exponential", "one_peer_exponential"),
    *("base2", "base3"),
]
FIXED = ["ring", "complete", "star", "torus"]
TIMINGS = st.one_of(
    st.builds(Every, SMALL),
    st.builds(PostLocal, st.integers(1, 6), SMALL),
    st.builds(QuadraticSync, st.floats(0.01, 0.5), SMALL),
)
STRENGTHS = st.floats(0.05, 1.0)
PULLS = st.one_of(
    STRENGTHS.map(schedules.Constant),
    st.builds(schedules.Linear, STRENGTHS, STRENGTHS),
    st.builds(schedules.LrPower, st.floats(0.01, 0.2), SMALL, st.floats(0, 1), st.integers(0, 5)),
)
PUSHES = st.one_of(
    st.just(schedules.Constant(0.0)),
    st.builds(schedules.Linear, STRENGTHS, STRENGTHS),
    STRENGTHS.map(schedules.CosineUp),
)
TARGETS = st.one_of(
    st.sampled_from([0.0, 0.1, 1.0, 10.0, float("inf")]),
    st.builds(GradientNorm, st.floats(0.01, 2.0), st.sampled_from([0.0, 0.5, 0.99])),
    st.just(OfReference(0.5, ((0.0, 0.5, 2.0), (0.5, 1.0, 1.0)))),
)
POLICIES = st.sampled_from(["local", "average"])
ALL_POLICIES = st.sampled_from(["local", "average", "quasi_global"])


@st.composite
def averages(draw: st.DrawFn) -> AllReduce | Gossip:
    kind = draw(st.sampled_from(["all", "any", "accelerated"]))
    if kind == "all":
        return AllReduce()
    names = FIXED if kind == "accelerated" else NAMES
    return Gossip(topology(draw(st.sampled_from(names))), kind == "accelerated")


PARTS = st.sampled_from([(0.0, 1.0), (0.0, 0.5), (0.25, 0.75)])


@st.composite
def controlled(draw: st.DrawFn) -> Method:
    method = consensus_control(
        draw(st.sampled_from(NAMES)),
        draw(TARGETS),
        draw(PARTS),
        draw(st.integers(1, 5)),
        draw(SMALL),
        state=draw(ALL_POLICIES),
    )
    meter = Sketch(draw(st.sampled_from([16, 64, 512])))
    return replace(method, control=replace(method.control, meter=meter))


CONTROLS = st.one_of(st.builds(Fixed, SMALL), controlled().map(lambda method: method.control))
RECIPES = st.one_of(
    st.builds(local_sgd, SMALL, state=ALL_POLICIES),
    st.builds(post_local, st.integers(1, 6), SMALL),
    st.builds(quadratic_sync, st.floats(0.01, 0.5), SMALL),
    st.builds(gossip_sgd, st.sampled_from(NAMES), SMALL, SMALL, state=ALL_POLICIES),
    st.builds(gossip_sgd, st.sampled_from(FIXED), SMALL, SMALL, st.just(True), state=ALL_POLICIES),
    controlled(),
    st.builds(dsgd_ac, st.sampled_from(NAMES), st.floats(0.01, 0.2), minimum=st.floats(0, 0.5)),
    st.builds(
        dppf,
        SMALL,
        alpha=STRENGTHS,
        lam=st.one_of(STRENGTHS, STRENGTHS.map(schedules.Constant)),
        topology=st.one_of(st.none(), st.sampled_from(NAMES)),
        exchanges=SMALL,
    ),
)
METHODS: st.SearchStrategy[Method] = st.one_of(
    RECIPES,
    st.builds(
        Method,
        TIMINGS,
        averages(),
        st.builds(Force, PULLS, PUSHES),
        CONTROLS,
        POLICIES,
        st.booleans(),
    ),
)

Call = tuple[str, Any]
STEPS = st.tuples(
    st.just("step"), st.sampled_from(["all", "all", "all", "some", "none", "twice", "stale"])
)
OTHERS = st.one_of(
    st.tuples(st.just("amp"), st.booleans()),
    st.tuples(st.just("zero_grad"), st.booleans()),
    st.tuples(st.sampled_from(["averaged", "synchronize", "distance", "transport"]), st.none()),
    st.tuples(st.just("save and load"), st.sampled_from(["same", "new", "pickle", "deepcopy"])),
    st.tuples(st.just("add"), SPECS),
    st.tuples(st.sampled_from(["freeze", "edit", "new memory"]), st.integers(0, 3)),
    st.tuples(st.just("lr"), st.floats(0.001, 0.2)),
)
CALLS = st.integers(0, 2).flatmap(lambda kind: STEPS if kind else OTHERS)


@dataclass(frozen=True)
class Case:
    n: int
    specs: list[Spec]
    make: Make
    method: Method
    total: int
    scheduled: bool
    broadcast: bool
    calls: list[Call]


def _with_momentum(case: Case) -> Case:
    """Quasi-global momentum needs some: 0.9 in place of another optimizer."""
    if case.method.state != "quasi_global" or "momentum" in case.make.keywords:
        return case
    return replace(case, make=_optimizer("SGD", lr=0.05, momentum=0.9))


def _fits(case: Case) -> bool:
    try:
        case.method.average.validate(case.n)
        case.method.control.validate(case.total)
    except ValueError:
        return False
    return True


CASES = (
    st.builds(
        Case,
        st.sampled_from([1, 2, 2, 3, 3, 4, 4, 5, 6, 7, 8, 9]),
        st.lists(SPECS, min_size=1, max_size=4),
        OPTIMIZERS,
        METHODS,
        st.integers(4, 20),
        st.booleans(),
        st.sampled_from([False, False, True]),
        st.lists(CALLS, min_size=6, max_size=24),
    )
    .map(_with_momentum)
    .filter(_fits)
)


STREAMING = st.builds(
    streaming,
    st.integers(1, 5),
    pull=st.one_of(st.just(1.5), st.floats(0.1, 1.9)),
    translate=st.booleans(),
    compress=st.sampled_from([None, "fp16", "bf16", "int8"]),
)
SHORT_MEMORY = st.sampled_from(
    [_optimizer(kind, lr=0.03, eps=1e-3, betas=(0.9, 0.9), weight_decay=0.1) for kind in ADAMS]
)
"""Optimizers whose beta2 is small enough to be translated."""
STREAMING_CASES = st.builds(
    replace,
    CASES,
    method=STREAMING,
    make=st.one_of(OPTIMIZERS, SHORT_MEMORY),
    calls=st.lists(CALLS.filter(lambda c: c[0] not in ("add", "freeze")), min_size=6, max_size=24),
)
"""The set of trained parameters stays the same, and so do the parts."""


DELAYS = st.sampled_from([2, 2, 1, 3, 8])
LARGE_SPECS = st.builds(replace, SPECS, shape=st.sampled_from([(257,), (256,), (3, 200), (1500,)]))
"""Parameters that fill one block of signs, or several."""
QUANTIZED_CASES = st.builds(
    replace,
    CASES,
    specs=st.lists(st.one_of(LARGE_SPECS, SPECS), min_size=1, max_size=4),
    method=st.builds(quantized_gradients, st.sampled_from([4, 8, 2])),
)
WORKERS = {
    "two": (st.sampled_from([2, 2, 2, 2, 1]), st.none()),
    "more": (st.sampled_from([3, 4, 5, 8]), st.none()),
    "graph": (st.sampled_from([4, 2, 3, 5, 8]), st.sampled_from([*FIXED, "exponential"])),
}
"""The number of workers and their topology, for each of the three ways to exchange signs."""


def one_bit_methods(kind: str, graphs: st.SearchStrategy[str | None]) -> st.SearchStrategy[Method]:
    if kind == "control":
        return st.builds(
            controlled_streaming,
            target=st.sampled_from([None, None, 0.1, 1.4, 6.0]),
            max_exchanges=st.sampled_from([4, 4, 1, 0]),
            topology=graphs,
            delay=DELAYS,
            translate=st.booleans(),
        )
    if kind == "share":
        shares = st.sampled_from([0.25, 2.0, 0.3, 0.7, 1.0, 3.0])
        return st.builds(controlled_streaming, share=shares, topology=graphs, delay=DELAYS)
    if kind == "dppf":
        return st.builds(dppf, SMALL, stream=st.just(True), lam=st.one_of(st.none(), STRENGTHS))
    return st.builds(_in_one_bit, st.sampled_from([2, 1, 3, 5]), graphs, DELAYS)


def _in_one_bit(period: int, graph: str | None, delay: int) -> Method:
    return streaming(period, compress="1bit", topology=graph, delay=min(delay, period))


def one_bit_cases(kind: str, workers: str) -> st.SearchStrategy[Case]:
    """Cases of one kind: a few draws from all of them at once would miss most kinds."""
    sizes, graphs = WORKERS[workers]
    return st.builds(
        replace,
        CASES,
        n=sizes,
        specs=st.lists(st.one_of(LARGE_SPECS, SPECS), min_size=1, max_size=4),
        method=one_bit_methods(kind, graphs),
        make=st.one_of(OPTIMIZERS, SHORT_MEMORY),
        broadcast=st.sampled_from([True, True, False]),
    ).filter(_fits)
