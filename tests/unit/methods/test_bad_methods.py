"""Methods and topologies refuse wrong numbers and kinds where they are given."""

import math
from collections.abc import Callable
from dataclasses import replace

import networkx as nx
import pytest
import torch
from torch import nn

from consensus_opt import (
    ConsensusOptimizer,
    Force,
    GradientNorm,
    Method,
    Parts,
    StackedTransport,
    controlled_streaming,
    dppf,
    dsgd_ac,
    gossip_sgd,
    local_sgd,
    post_local,
    quadratic_sync,
    streaming,
)
from consensus_opt.methods.schedules import Linear
from consensus_opt.topology import Ring
from tests.support.low_rank import low_rank
from tests.support.noise import Run
from tests.support.problems import Case, assert_says


def over(method: Method, workers: int) -> ConsensusOptimizer:
    parameter = nn.Parameter(torch.zeros(workers, 2))
    return ConsensusOptimizer(
        torch.optim.SGD([parameter]), method, transport=StackedTransport(workers)
    )


METHODS: dict[str, Case] = {
    "lr_reference in words": (
        lambda: dsgd_ac("ring", lr_reference="0.1"),  # type: ignore[arg-type]
        TypeError,
        "reference is '0.1' | a finite number above 0 | LrPower(reference=0.1",
    ),
    "minimum below 0": (
        lambda: dsgd_ac("ring", 0.1, minimum=-0.5),
        ValueError,
        "minimum is -0.5 | at least 0 | minimum=0.01",
    ),
    "minimum above 1": (
        lambda: dsgd_ac("ring", 0.1, minimum=2.0),
        ValueError,
        "minimum is 2.0 | in [0, 1] | minimum=0.01",
    ),
    "a topology for an average": (
        lambda: Method(average=Ring()),  # type: ignore[arg-type]
        TypeError,
        "average is Ring() | no matrices | gossip_sgd('ring')",
    ),
    "a number for a timing": (
        lambda: Method(4),  # type: ignore[arg-type]
        TypeError,
        "timing is 4 | no next_round | Method(Every(4),",
    ),
    "period negative": (
        lambda: local_sgd(-4),
        ValueError,
        "period is -4 | at least 1 | write period=4",
    ),
    "period zero": (
        lambda: gossip_sgd("ring", 0),
        ValueError,
        "period is 0 | at least 1 | write period=4",
    ),
    "period of a half": (
        lambda: local_sgd(1.5),
        TypeError,
        "period is 1.5 | an integer | write period=4",
    ),
    "pull zero": (
        lambda: dppf(pull=0.0),
        ValueError,
        "from 0.0 to 0.0 | (0, 1] | pull=0.1",
    ),
    "alpha above one": (lambda: dppf(pull=1.5), ValueError, "1.5 | (0, 1] | pull=0.1"),
    "alpha negative": (lambda: dppf(pull=-0.1), ValueError, "-0.1 | (0, 1] | pull=0.1"),
    "alpha nan": (lambda: dppf(pull=math.nan), ValueError, "nan | (0, 1] | pull=0.1"),
    "alpha grows above one": (
        lambda: dppf(pull=Linear(2.0, 0.5)),
        ValueError,
        "from 0.5 to 2.0 | (0, 1] | pull=0.1",
    ),
    "pull a word": (
        lambda: dppf(pull="a"),
        TypeError,
        "pull is 'a' | a number or a Schedule | write pull=0.5",
    ),
    "lambda negative": (lambda: dppf(lam=-1), ValueError, "-1.0 | at least 0 | dppf(lam=0.5)"),
    "lambda infinite": (lambda: dppf(lam=math.inf), ValueError, "inf | finite | dppf(lam=0.5)"),
    "lambda nan": (lambda: dppf(lam=math.nan), ValueError, "nan | finite | dppf(lam=0.5)"),
    "exchanges zero": (
        lambda: gossip_sgd("ring", exchanges=0),
        ValueError,
        "exchanges is 0 | at least 1 | exchanges=2",
    ),
    "until zero": (
        lambda: post_local(0),
        ValueError,
        "until is 0 | at least 1 | post_local(until=",
    ),
    "coefficient zero": (
        lambda: quadratic_sync(0.0),
        ValueError,
        "coefficient is 0.0 | above 0 | quadratic_sync(coefficient=0.0175)",
    ),
    "coefficient nan": (
        lambda: quadratic_sync(math.nan),
        ValueError,
        "coefficient is nan | above 0 | quadratic_sync(",
    ),
    "coefficient a word": (
        lambda: quadratic_sync("a"),
        TypeError,
        "coefficient is 'a' | above 0 | quadratic_sync(",
    ),
}
CONTROLS: dict[str, Case] = {
    "rho of a flag": (
        lambda: GradientNorm(True),
        TypeError,
        "rho is True | at least 0 | GradientNorm(rho=0.25",
    ),
    "rho in words": (
        lambda: GradientNorm("0.25"),  # type: ignore[arg-type]
        TypeError,
        "rho is '0.25' | at least 0 | GradientNorm(rho=0.25",
    ),
}
TOPOLOGIES: dict[str, Case] = {
    "torus that does not fit": (
        lambda: over(gossip_sgd("torus:3"), 8),
        ValueError,
        "8 workers | must divide | Torus()",
    ),
    "graph of another size": (
        lambda: over(gossip_sgd(nx.path_graph(3)), 4),
        ValueError,
        "3 ranks | does not fit 4 workers | start 3 workers",
    ),
}
CASES = {**METHODS, **CONTROLS, **TOPOLOGIES}


@pytest.mark.parametrize("case", CASES)
def test_a_wrong_argument_fails_at_once_and_says_what_to_write(case: str) -> None:
    assert_says(CASES[case])


@pytest.mark.parametrize(
    ("make", "name"),
    [*((dppf, name) for name in ("radius", "pull", "alpha", "lam")), (Force, "push")],
)
def test_a_strength_that_is_no_number_is_named(make: Callable[..., object], name: str) -> None:
    with pytest.raises(TypeError, match=f"^{name} is 'wide'; .*; write {name}=0.5$"):
        make(**{name: "wide"})
    make(**{name: 0.5})


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Run(streaming(topology="ring", pull=1.5)), r"multiplied by 1.00.*pull=1.0"),
        (lambda: streaming(compress="1bit", topology="ring", pull=1.2), r"pull is 1.2.*pull=0.75"),
        (lambda: Run(controlled_streaming(topology="one_peer_exponential")), "a fixed graph"),
        (lambda: local_sgd(4, compress="1bit"), r"only streamed.*controlled_streaming\(\)"),
        (lambda: streaming(delay=2), r"compress is 'fp16'.*compress='1bit'"),
        (lambda: controlled_streaming(delay=9), r"delay is 9.*8.*delay=2"),
        (lambda: controlled_streaming(target=0), r"target.*target=2"),
        (lambda: controlled_streaming(share=8), r"share is 8.*max_exchanges=8"),
        (lambda: controlled_streaming(wait=True), r"share=1, wait=True"),
        (lambda: Run(controlled_streaming(max_bytes=9)).train(1), r"max_bytes is 9.*=\d+ or more"),
        (
            lambda: controlled_streaming(target=3, tolerance=2),
            r"tolerance is 2.*target=.*tolerance=2\) alone",
        ),
        (
            lambda: controlled_streaming(compress="fp16"),
            "compress is 'fp16'; under control it must be '1bit' or",
        ),
        (lambda: low_rank(topology="ring"), r"topology Ring.*write compress='1bit'"),
        (
            lambda: local_sgd(4, compress="low_rank"),
            r"write controlled_streaming\(compress='low_rank'\)",
        ),
        (lambda: controlled_streaming(round_trip=0), "round_trip is 0"),
        (
            lambda: controlled_streaming(round_trip=4, topology="ring"),
            "round_trip is 4.*without a topology",
        ),
        (lambda: controlled_streaming(round_trip=4, share=2), "write a share of at most 1"),
        (
            lambda: next(Run(low_rank(round_trip=4)).optimizer.steps(10, by_time=True)),
            "with round_trip a round is in flight in every step",
        ),
        (lambda: streaming(0), r"period.*0.*streaming\(period=4\)"),
        (lambda: streaming(10**9), r"period is 1000000000.*at most 65536.*local_sgd"),
        (lambda: streaming(pull=2), r"pull is 2.*below 2.*pull=1.5"),
        (
            lambda: replace(dppf(overlap=True), parts=Parts()),
            r"parts is.*a round in every step.*stream=True",
        ),
        (lambda: dppf(pull=0.5, alpha=0.2), r"pull=0\.5 and alpha=0\.2.*leave one out"),
        (lambda: dppf(radius=99, lam=0.5), r"radius=99 and lam=0\.5.*leave one out"),
    ],
)
def test_what_cannot_work_says_what_to_write(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()
