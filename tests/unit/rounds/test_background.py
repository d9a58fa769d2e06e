"""Rounds that travel while the workers compute, and compressed ones: by formulas."""

import copy
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Leader,
    Method,
    StackedTransport,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
    quadratic_sync,
)
from consensus_opt.compression.parameters.codecs import BLOCK, decode, encode
from consensus_opt.transports import Pending
from tests.support.problems import random_rows, same, stacked

N, WIDTH = 4, 600
ROWS = random_rows(N, WIDTH)
TARGETS = random_rows(N, WIDTH, seed=1)


class Late(StackedTransport):
    """As free as NCCL: inputs are read, and outputs written, at the last moment."""

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        return _Late(lambda source, to: super(Late, self).start_mean(source, to), flat, out)

    def start_exchange(self, flat: Tensor, mixing: Any, out: Tensor) -> Pending:
        return _Late(lambda a, b: super(Late, self).start_exchange(a, mixing, b), flat, out)


class _Late:
    def __init__(self, start: Any, flat: Tensor, out: Tensor) -> None:
        self._start, self._flat, self._out, self._kept = start, flat, out, flat.clone()
        out.fill_(torch.nan)

    def wait(self) -> None:
        assert self._out.isnan().all()
        if self._flat.data_ptr() != self._out.data_ptr():
            assert torch.equal(self._flat, self._kept)
        self._start(self._kept, done := torch.empty_like(self._out))
        self._out.copy_(done)


def train(method: Method, steps: int = 13, transport: Any = None, visit: Any = None) -> Tensor:
    parameter = nn.Parameter(ROWS.clone())
    inner = torch.optim.SGD([parameter], lr=0.05, momentum=0.9)
    way = transport or StackedTransport(N)
    optimizer = ConsensusOptimizer(inner, method, transport=way, total_steps=steps)
    for step in range(steps):
        parameter.grad = parameter.detach() - TARGETS
        optimizer.report_loss((parameter.detach() - TARGETS).square().sum(1))
        optimizer.step()
        if visit is not None:
            visit(step, optimizer)
    return parameter.detach().clone()


METHODS = {
    "local_sgd": local_sgd(3),
    "every_step": local_sgd(1),
    "ring": gossip_sgd("ring"),
    "ring_twice": gossip_sgd("ring", 2, exchanges=2, accelerated=True),
    "one_peer": gossip_sgd("one_peer_exponential"),
    "dppf": dppf(2),
    "paper": dppf(2, alpha=0.2, lam=0.1),
    "leader": dppf(2, alpha=0.2, lam=0.1, average=Leader()),
    "diloco": diloco(3),
}


@pytest.mark.parametrize("name", METHODS)
def test_overlap_has_the_bits_of_rounds_that_come_first(name: str) -> None:
    blocking = replace(METHODS[name], mix_first=True)
    overlapped = replace(METHODS[name], overlap=True)
    if name != "leader":  # decides with the losses that are known when it starts
        assert same(train(overlapped), train(blocking))
    assert same(train(overlapped), train(overlapped, transport=Late(N)))


@pytest.mark.parametrize("delay", [1, 2, 3])
def test_a_delayed_round_adds_what_it_changed(delay: int) -> None:
    found = train(local_sgd(3, delay=delay), 12)
    x, momentum, pending = ROWS.clone()[:1].repeat(N, 1).double(), torch.zeros(N, WIDTH), {}
    momentum = momentum.double()
    for step in range(1, 13):
        gradient = x - TARGETS
        x = x + pending.pop(step, torch.zeros_like(x))
        momentum = 0.9 * momentum + gradient
        x = x - 0.05 * momentum
        if step % 3 == 0:
            pending[step + delay] = x.mean(0) - x
    torch.testing.assert_close(found.double(), x, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["local_sgd", "one_peer", "paper", "diloco"])
@pytest.mark.parametrize("travel", [{"overlap": True}, {"delay": 1}, {"delay": 2}], ids=str)
def test_a_resumed_run_starts_the_round_again_that_was_on_its_way(
    name: str, travel: dict[str, Any]
) -> None:
    method = replace(METHODS[name], **travel) if name != "one_peer" else None
    method = method or gossip_sgd("one_peer_exponential", 2, **travel)
    saved: dict[int, Any] = {}

    def save(step: int, optimizer: Any) -> None:
        parameter = optimizer.param_groups[0]["params"][0]
        saved[step] = copy.deepcopy((parameter.detach(), optimizer.state_dict()))

    expected = train(method, visit=save)
    for stop, (values, state) in saved.items():
        parameter, optimizer = stacked(ROWS, method, 0.05, total_steps=13)
        parameter.data.copy_(values)
        optimizer.load_state_dict(state)
        for _ in range(stop + 1, 13):
            parameter.grad = parameter.detach() - TARGETS
            optimizer.step()
        assert same(parameter.detach(), expected), stop


@pytest.mark.parametrize("travel", [{"overlap": True}, {"delay": 2}], ids=str)
def test_the_mean_is_the_same_while_a_round_travels(travel: dict[str, Any]) -> None:
    method = local_sgd(3, **travel)
    means = []

    def visit(step: int, optimizer: Any) -> None:
        parameter = optimizer.param_groups[0]["params"][0]
        before = parameter.detach().mean(0)
        optimizer.consensus_distance()
        with optimizer.averaged():
            means.append(parameter.detach()[0].clone())
        torch.testing.assert_close(means[-1], before, rtol=1e-5, atol=1e-6)

    visited = train(method, visit=visit)
    if method.overlap:
        assert same(visited, train(method))
    torch.testing.assert_close(visited.mean(0), train(method).mean(0), rtol=1e-4, atol=1e-5)


def test_all_are_equal_after_synchronize_and_one_step() -> None:
    def visit(step: int, optimizer: Any) -> None:
        if step == 5:
            optimizer.synchronize()
            parameter = optimizer.param_groups[0]["params"][0]
            assert same(parameter.detach(), parameter.detach()[:1].expand(N, WIDTH))

    train(gossip_sgd("ring", overlap=True), visit=visit)


@pytest.mark.parametrize("travel", [{"overlap": True}, {"delay": 1}, {"delay": 2}], ids=str)
def test_what_is_written_while_a_round_travels_is_kept(travel: dict[str, Any]) -> None:
    """Also through ``data``, which leaves no trace in the tensor's version."""

    def ends_at(written: float) -> torch.Tensor:
        x = torch.nn.Parameter(ROWS.clone())
        options: dict[str, Any] = {"transport": StackedTransport(N), "broadcast": False}
        optimizer = ConsensusOptimizer(torch.optim.SGD([x]), local_sgd(2, **travel), **options)
        for _ in range(8):
            x.grad = torch.zeros_like(x)
            optimizer.step()
            x.data[0] += written
        return x.detach().mean(0)

    torch.testing.assert_close(ends_at(1.0), ends_at(0.0) + 8 / N)


@pytest.mark.parametrize("travel", [{"overlap": True}, {"delay": 1}, {"delay": 2}], ids=str)
def test_a_round_lands_where_the_values_lie_by_then(travel: dict[str, Any]) -> None:
    """SAM and some averages over time put them back with ``p.data = ...``."""

    def visit(step: int, optimizer: Any) -> None:
        parameter = optimizer.param_groups[0]["params"][0]
        parameter.data = parameter.data.clone()

    method = local_sgd(3, **travel)
    assert same(train(method, visit=visit), train(method))


@pytest.mark.parametrize("kind", ["bf16", "fp16", "int8"])
def test_codes_round_within_their_precision(kind: str) -> None:
    values = random_rows(3, 2 * BLOCK) * torch.tensor([[1.0], [1e-3], [30.0]])
    found = decode(encode(values, kind), kind)
    if kind == "int8":
        limits = values.view(3, 2, BLOCK).abs().amax(-1, keepdim=True) / 127 / 2
        assert ((found - values).view(3, 2, BLOCK).abs() <= limits * 1.001).all()
    else:
        torch.testing.assert_close(found, values, rtol=4e-3, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bf16", "fp16", "int8"])
@pytest.mark.parametrize("name", ["local_sgd", "ring", "paper"])
def test_compressed_rounds_stay_near_whole_ones_and_keep_the_mean(name: str, kind: str) -> None:
    whole = train(METHODS[name], 60)
    found = train(replace(METHODS[name], compress=kind), 60)
    assert (found - whole).norm() < {"int8": 0.02, "bf16": 0.01, "fp16": 0.01}[kind] * whole.norm()
    if name == "ring":
        torch.testing.assert_close(found.mean(0), whole.mean(0), rtol=1e-4, atol=1e-4)


def test_int8_over_a_graph_keeps_the_mean_for_long() -> None:
    rows = random_rows(1, 999) + 0.01 * random_rows(N, 999, 1)
    parameter, optimizer = stacked(rows, gossip_sgd("ring", compress="int8"))
    for _ in range(400):
        optimizer.step()
    torch.testing.assert_close(parameter.detach().mean(0), rows.mean(0), atol=3e-6, rtol=0)


def test_the_bytes_are_those_of_the_formula() -> None:
    width = 8 * BLOCK * N

    def sent(method: Method) -> int:
        _, optimizer = stacked(random_rows(N, width), method)
        optimizer.step()
        first = optimizer.bytes_sent
        optimizer.step()
        return optimizer.bytes_sent - first

    reduced = 2 * (N - 1) * width
    assert sent(local_sgd(1)) == 4 * reduced
    assert sent(local_sgd(1, compress="bf16")) == 2 * reduced
    assert sent(local_sgd(1, compress="int8")) == reduced + 4 * reduced // BLOCK
    messages = 2 * N * width
    assert sent(gossip_sgd("ring")) == 4 * messages
    assert sent(gossip_sgd("ring", compress="fp16")) == 2 * messages
    assert sent(gossip_sgd("ring", compress="int8")) == messages + 4 * messages // BLOCK


def test_what_cannot_travel_says_why() -> None:
    with pytest.raises(ValueError, match=r"'average', which local steps change.*state='local'"):
        local_sgd(4, overlap=True, state="average")
    with pytest.raises(ValueError, match=r"delay is 5.*longer than a period.*period=16, delay=4"):
        local_sgd(4, delay=5)
    with pytest.raises(ValueError, match=r"compress is 'int4'.*bf16.*write local_sgd"):
        local_sgd(4, compress="int4")
    with pytest.raises(ValueError, match=r"int8.*OnePeerExponential.*'ring'.*bf16"):
        stacked(ROWS, gossip_sgd("one_peer_exponential", compress="int8"))
    quadratic_sync(0.1, 4, delay=2)
