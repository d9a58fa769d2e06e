"""What a script writes between two steps stays as written, and references that split are mended."""

import copy
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import Method, controlled_streaming, dppf, streaming
from tests.support.noise import ADAM, SGD, Run
from tests.support.problems import same
from tests.support.thoroughness import crossed

ODD = torch.arange(4000) % 2 == 1
METHODS: dict[str, tuple[Method, int, Any]] = {
    "recommended": (controlled_streaming(), 3, ADAM),
    "two workers": (controlled_streaming(), 2, ADAM),
    "waiting": (controlled_streaming(), 3, SGD),
    "delay": (controlled_streaming(share=0.125, delay=4), 3, ADAM),
    "ring": (controlled_streaming(topology="ring"), 4, ADAM),
    "fp16": (streaming(), 3, ADAM),
    "fp32": (streaming(compress=None), 4, ADAM),
    "int8": (streaming(compress="int8"), 4, ADAM),
    "DPPF": (dppf(2, stream=True), 3, SGD),
}


def freeze(run: Run, where: Tensor) -> Callable[..., None]:
    """Stop the updates of these values, and return what masks their gradients."""
    for name in {"exp_avg", "momentum_buffer"} & (held := run.optimizer.state[run.x[0]]).keys():
        held[name][:, where] = 0
    return lambda weight, *_: weight.grad.masked_fill_(where, 0)


def rebuilt_at(run: Run) -> list[int]:
    """Return the steps that have broadcast a new reference."""
    return [each.step for each in run.records if each.bytes_sent > run.values().nbytes / 2]


def rebind(p: nn.Parameter) -> None:
    p.data = p.data.masked_fill(ODD, 0)


WRITES: dict[str, tuple[Tensor, Callable[[Any], object]]] = {
    "pruned": (ODD, lambda p: p.detach().masked_fill_(ODD, 0)),
    "new memory": (ODD, rebind),
    "initialized": (ODD | ~ODD, lambda p: p.data.copy_(torch.randn(4000))),
    "a few values": (torch.arange(4000) // 4 == 700, lambda p: p.data[:, 2800:2804].fill_(0.25)),
    "hardly moved": (ODD, lambda p: p.data.copy_(torch.where(ODD, p.data[0] * 1.001, p.data))),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "write"), crossed(METHODS, WRITES, whole=1))
def test_what_all_workers_write_stays_bitwise(name: str, write: str) -> None:
    run = Run(*METHODS[name]).train(7)
    where, change = WRITES[write]
    change(run.x[0])
    written = run.x[0][:, where].clone()
    mask = freeze(run, where)
    for _ in range(12):
        assert torch.equal(run.train(1, mask).x[0][:, where], written)


@pytest.mark.parametrize("name", ["recommended", "delay", "fp16"])
@pytest.mark.parametrize("way", ["synchronize first", "synchronize then", "resume first", "resume"])
def test_a_write_survives_the_calls_around_it(name: str, way: str) -> None:
    def call(run: Run) -> Run:
        if way.startswith("synchronize"):
            run.optimizer.synchronize()
            return run
        resumed = Run(*METHODS[name])
        resumed.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))
        resumed.x.load_state_dict(run.x.state_dict())
        return resumed

    run = Run(*METHODS[name]).train(7)
    run = call(run) if way.endswith("first") else run
    run.x[0].data[:, 5:9] = 0
    mask = freeze(run, (torch.arange(4000) >= 5) & (torch.arange(4000) < 9))
    run = run if way.endswith("first") else call(run)
    assert not run.train(12, mask).x[0][:, 5:9].any()


def test_gradual_pruning_is_exact_beside_a_tensor_that_is_clipped_in_every_step() -> None:
    run = Run(controlled_streaming(), 3)
    mask: Callable[..., None] = freeze(run, ODD & ~ODD)
    for level in range(1, 8):
        for _ in range(10):
            run.train(1, mask).x[1].data.clamp_(-0.1, 0.1)
        assert not run.x[0][:, torch.arange(4000) % 16 < level - 1].any()
        where = torch.arange(4000) % 16 < level
        run.x[0].data[:, where] = 0
        mask = freeze(run, where)


@pytest.mark.slow
@pytest.mark.parametrize("method", [controlled_streaming(), streaming(4)], ids=["control", "fixed"])
@pytest.mark.parametrize("period", [1, 2, 4])
def test_frequent_writes_stop_no_rounds_and_cost_no_broadcasts(method: Method, period: int) -> None:
    run, usual = Run(method), Run(method).train(60)
    for _ in range(60 // period):
        run.train(period).x[0].data.mul_(0.999)
    assert run.distance() < 1.3 * usual.distance()
    assert max(each.bytes_sent for each in run.records[30:]) < run.values().nbytes


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the script has written parameters")
@pytest.mark.parametrize(("period", "rebuilds"), [(4, 3), (5, 6), (6, 12), (7, 24)])
def test_writes_at_short_intervals_cost_a_limited_number_of_broadcasts(
    period: int, rebuilds: int
) -> None:
    run = Run(controlled_streaming())
    for _ in range(rebuilds + 4):
        run.train(period).x[0].data.mul_(0.999)
    assert len(rebuilt_at(run)) == rebuilds


def test_writes_within_one_cycle_stop_rebuilding_the_reference_until_they_pause() -> None:
    """A write costs 19 steps here, and the debt never exceeds four writes."""
    run = Run(controlled_streaming(share=1 / 16))
    for steps in [8] * 9 + [24]:
        run.train(steps).x[0].data.mul_(0.999)
    assert rebuilt_at(run.train(3)) == [11, 19, 27, 35, 43, 51, 99]


def test_a_step_with_several_exchanges_pays_off_one_step_of_a_writes_debt() -> None:
    run = Run(controlled_streaming(share=3), 2).train(3)
    run.x[0].data.mul_(0.999)
    assert [run.train(1).optimizer.workers.state.steering.write_debt for _ in range(3)] == [7, 6, 5]


@pytest.mark.parametrize(("jumps", "rebuilds"), [(1, 1), (5, 4)])
def test_large_writes_among_routine_ones_rebuild_the_reference_unless_they_recur(
    jumps: int, rebuilds: int
) -> None:
    run = Run(controlled_streaming())
    for shift in [1e-4] * 6 + [1.0, 1e-4] * jumps + [1e-4] * 3:
        run.train(1).x[0].data.add_(shift)
    assert len(rebuilt_at(run)) == rebuilds


@pytest.mark.parametrize("wait", [False, True])
def test_a_run_resumes_bitwise_between_writes(wait: bool) -> None:
    """After a load, a round in flight is sent again from the parameters as they are then.

    So a run with overlapped rounds resumes only before the steps without a write.
    """
    method = controlled_streaming(share=1, wait=wait)
    whole, resumed = (Run(method, 2) for _ in range(2))
    for step in range(9):
        if wait or step != 4:
            saved = resumed
            resumed = Run(method, 2)
            resumed.x.load_state_dict(saved.x.state_dict())
            resumed.optimizer.load_state_dict(copy.deepcopy(saved.optimizer.state_dict()))
        for run in whole, resumed:
            run.x[1].data.mul_(0.999 if wait else 1)
            run.x[0].data.mul_(0.999 if step == 4 else 1)
            run.train(1)
    debts = [run.optimizer.workers.state.steering.write_debt for run in (resumed, whole)]
    assert debts[0] == debts[1] > 0
    assert torch.equal(resumed.values(), whole.values())
    assert same(*(run.optimizer.state_dict()["consensus"]["history"] for run in (resumed, whole)))


def test_the_smallest_weights_of_a_large_tensor_stay_pruned() -> None:
    run = Run(controlled_streaming(), 2, sizes=[200_000]).train(3)
    where = run.x[0][0].abs() < 0.004  # they are lost in its norm
    run.x[0].data[:, where] = 0
    assert not run.train(4, freeze(run, where)).x[0][:, where].any()


def test_writes_to_a_scalar_become_routine_and_many_large_ones_are_named() -> None:
    run = Run(controlled_streaming(), sizes=(4000, 1))
    for _ in range(6):
        run.train(10).x[1].data.mul_(0.999)
    assert len(rebuilt_at(run)) == 2
    for _ in range(8):
        run.train(9).x[0].data.mul_(0.999)
    with pytest.warns(UserWarning, match="written parameters between steps 10 times"):
        run.train(3)


def test_a_write_that_changes_nothing_changes_no_bit() -> None:
    run = Run(controlled_streaming()).train(9)
    own = run.x[0].detach().clone()
    with torch.no_grad():
        run.x[0].zero_().copy_(own)
    assert same(run.train(9).values(), Run(controlled_streaming()).train(18).values())


@pytest.mark.parametrize("name", ["recommended", "waiting", "int8"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_only_the_inner_optimizer_sees_an_enclosing_autocast(name: str, dtype: Any) -> None:
    """The first tensor has more values than fp16 can count."""
    ends, seen = [], set()
    for is_enabled in False, True:
        run = Run(*METHODS[name], sizes=(70_000, 5000))
        run.optimizer.inner.register_step_pre_hook(
            lambda *_, on=is_enabled: seen.add(on == torch.is_autocast_enabled("cpu"))
        )
        with torch.autocast("cpu", dtype, enabled=is_enabled):
            run.train(4).x[1].data[:, ::10] = 0
            with run.train(3).optimizer.averaged():
                seen.add(is_enabled == torch.is_autocast_enabled("cpu"))
                mean = run.values().clone()
        ends.append((mean, run.values()))
    assert same(*ends)
    assert seen == {True}


def test_a_small_write_is_found_in_half_precision() -> None:
    run = Run(controlled_streaming(), 3, partial(SGD, lr=0.1), dtype=torch.bfloat16).train(7)
    run.x[0].data[:, :8] = 0
    assert not run.train(12, freeze(run, torch.arange(4000) < 8)).x[0][:, :8].any()


@pytest.mark.parametrize("name", ["recommended", "two workers", "waiting", "ring"])
def test_workers_whose_references_differ_say_so_and_repair_it(name: str) -> None:
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*references")
        run = Run(*METHODS[name]).train(30)
    usual = run.distance()
    reference = run.optimizer.workers.state.compressors[0].buffers[0]
    if name == "ring":
        reference[1] += 0.01
    else:
        reference[1, 3, 7] = reference[1, 3, 7].nextafter(torch.tensor(9.0))
    with pytest.warns(UserWarning, match="references of the compression differ at step 3[12]"):
        run.train(20)
    reference = run.optimizer.workers.state.compressors[0].buffers[0]
    assert name == "ring" or same(reference, reference[:1].expand_as(reference))
    assert run.distance() < 1.5 * usual  # on a ring it varies with the number of exchanges
    assert len(rebuilt_at(run)) == 1
