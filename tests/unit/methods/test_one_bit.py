"""Streaming in one bit a value, against plain loops and against what signs do badly."""

import io
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from consensus_opt import (
    Method,
    controlled_streaming,
    dppf,
    local_sgd,
    streaming,
)
from tests.support.as_named import as_named
from tests.support.earlier_rules import capped_rate
from tests.support.noise import ADAM, SGD, Run
from tests.support.problems import same
from tests.support.thoroughness import crossed

one_bit = partial(streaming, compress="1bit", translate=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "topology"), [(2, None), (3, None), (8, None), (6, "ring"), (8, "exponential")]
)
def test_workers_meet_at_the_mean_of_workers_that_never_meet(n: int, topology: Any) -> None:
    run, alone = (Run(m, n).train(20) for m in (one_bit(2, topology=topology), local_sgd(99)))
    run.optimizer.param_groups[0]["lr"] = 0.0
    expected = alone.values().mean(0).expand(n, -1)
    assert (run.train(120).values() - expected).norm() < 0.02 * (alone.values() - expected).norm()


@pytest.mark.parametrize("n", [2, 3, 16])
def test_the_bytes_are_34_in_1024_of_an_all_reduce(n: int) -> None:
    summary = Run(one_bit(2), n, sizes=[256 * 96]).train(6).optimizer.summary()
    assert summary["bytes_sent"] * 2 * 1024 == summary["ddp_bytes"] * 34


def test_a_tensor_with_large_steps_does_not_disturb_its_small_neighbour() -> None:
    def scale(large: Tensor, small: Tensor) -> None:
        large.grad.mul_(1e6)

    runs = [Run(one_bit(1), 4, SGD, (100, 100)).train(20, each) for each in (scale, lambda *_: 0)]
    assert torch.equal(runs[0].x[1], runs[1].x[1])


@pytest.mark.slow
@pytest.mark.parametrize(("n", "topology"), [(2, None), (5, None), (4, "ring")])
def test_masked_values_and_rows_without_a_gradient_stay_as_they_are(n: int, topology: Any) -> None:
    moves = (torch.arange(4000) % 7 > 0) & (torch.arange(4000) // 64 % 3 > 0)
    run = Run(controlled_streaming(topology=topology), n)
    run.x[0].data[:, :4] = torch.tensor([-torch.inf, -1e9, torch.finfo().min, 0.0])
    before = run.x[0].detach().clone()
    run.train(60, lambda weight, _: weight.grad.mul_(moves))
    assert torch.equal(run.x[0][:, ~moves], before[:, ~moves])
    assert run.x[0][:, moves].std(0).mean() < 0.02  # alone, they would be 0.08 apart


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.complex64])
def test_other_dtypes_stay_close(dtype: torch.dtype) -> None:
    run, alone = (Run(m, 4, SGD, dtype=dtype) for m in (controlled_streaming(), local_sgd(99)))
    assert run.train(40).distance() < 0.1 * alone.train(40).distance()


def test_control_does_not_chase_a_distance_that_bf16_cannot_resolve() -> None:
    run = Run(controlled_streaming(), 4, partial(SGD, lr=1e-4), dtype=torch.bfloat16).train(40)
    assert not run.records[-1].is_awaited


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize(
    "write",
    [
        lambda x: x[0].data.mul_(torch.arange(4000) % 2),
        lambda x: x[0].data.copy_(torch.randn(4000)),
        lambda x: x[0].data[:, 77].fill_(-1e9),
        lambda x: x.load_state_dict({k: v.flip(1) for k, v in x.state_dict().items()}),
    ],
    ids=["pruned", "initialized", "masked", "loaded"],
)
def test_weights_that_the_script_writes_stay_and_do_not_scatter_the_workers(
    n: int, write: Any
) -> None:
    run = Run(controlled_streaming(), n, partial(ADAM, lr=1e-4)).train(30)
    before = run.distance()
    write(run.x)
    written = run.values()
    for _ in range(30):
        assert run.train(1).values()[:, 78:].std(0).norm() < 3 * before
    torch.testing.assert_close(run.values(), written, atol=0.005, rtol=1e-6)  # the 30 updates


def test_weights_that_are_loaded_again_after_a_few_steps_stay_as_they_are() -> None:
    run = Run(controlled_streaming(), 4, partial(torch.optim.SGD, lr=0.01))
    first = {name: value.clone() for name, value in run.x.state_dict().items()}
    for _ in range(3):
        run.train(2).x.load_state_dict(first)
        run.train(2, lambda *x: [p.grad.zero_() for p in x])
        assert same(run.x.state_dict(), first)


def test_workers_that_begin_apart_pay_one_broadcast_for_their_reference() -> None:
    run = Run(one_bit(1), 2, sizes=[512])
    run.x[0].data[1] += 0.01
    assert [each.bytes_sent for each in run.train(3).records] == [2048 + 2 * 68, 2 * 68, 2 * 68]


@pytest.mark.parametrize(
    ("method", "inner"),
    [
        (controlled_streaming(target=8, delay=3), ADAM),
        (controlled_streaming(), SGD),
        (controlled_streaming(topology="ring"), ADAM),
        (dppf(3, stream=True), SGD),
        (dppf(3, stream=True, compress="fp16"), SGD),
    ],
    ids=["background", "waiting", "ring", "DPPF", "DPPF in fp16"],
)
def test_a_run_resumes_bitwise_at_any_step(method: Method, inner: Any) -> None:
    whole, resumed = Run(method, 3, inner).train(16), Run(method, 3, inner)
    for _ in range(16):
        torch.save([resumed.x.state_dict(), resumed.optimizer.state_dict()], file := io.BytesIO())
        weights, state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        resumed = Run(method, 3, inner)
        resumed.x.load_state_dict(weights)
        resumed.optimizer.load_state_dict(state)
        resumed.train(1)
    assert torch.equal(resumed.values(), whole.values())
    assert same(resumed.optimizer.state_dict(), whole.optimizer.state_dict())


@pytest.mark.filterwarnings("ignore:training goes on without")
def test_a_checkpoint_of_another_streamed_method_goes_on() -> None:
    rings = controlled_streaming(topology="ring", share=0.25), one_bit(topology="ring")
    saved = Run(streaming()).train(9)
    for method in controlled_streaming(), *rings, streaming():
        run = Run(method)
        run.x.load_state_dict(saved.x.state_dict())
        run.optimizer.load_state_dict(saved.optimizer.state_dict())
        with capped_rate():  # the distance grows with the rate, which noise may lift by chance
            saved = run.train(9)
        assert run.distance() < 1  # alone, the workers would be more than 2 apart


@pytest.mark.parametrize("lr", [0.0, 1e-4])
def test_each_of_several_writes_is_noticed(lr: float) -> None:
    run = Run(controlled_streaming(), 4, partial(ADAM, lr=lr)).train(3)
    run.optimizer.param_groups[0]["lr"] = 1e-4
    for _ in range(3):
        run.x[0].data.copy_(torch.randn(4000))
        assert max(run.train(1).distance() for _ in range(10)) < 0.03


def test_a_new_reference_moves_no_masked_value() -> None:
    def mask(weight: Tensor, _: Tensor) -> None:
        weight.grad[:, ::2] = 0

    run = Run(controlled_streaming(), 3).train(5, mask)
    before = run.x[0][:, ::2].clone()
    run.optimizer.reset_memory()
    assert torch.equal(run.train(20, mask).x[0][:, ::2], before)


def test_a_resume_is_bitwise_after_a_layer_has_left_the_rounds() -> None:
    make = partial(Run, controlled_streaming(share=1, wait=True), sizes=(768, 96))
    runs = [make(), make()]
    for step in range(14):
        saved, runs[1] = runs[1], make()
        runs[1].x.load_state_dict(saved.x.state_dict())
        runs[1].x[1].requires_grad_(step < 4)
        runs[1].optimizer.load_state_dict(saved.optimizer.state_dict())
        for run in runs:
            run.x[1].requires_grad_(step < 4)
            run.train(1, lambda _, bias: bias.requires_grad or setattr(bias, "grad", None))
    assert torch.equal(runs[0].values(), runs[1].values())


@pytest.mark.slow
def test_control_follows_a_restart_of_the_schedule_and_forgets_a_spike() -> None:
    run = Run(controlled_streaming(), 2, SGD).train(30)
    target = run.records[-1].target
    for lr, steps in (1e-5, 80), (0.01, 20):
        run.optimizer.param_groups[0]["lr"] = lr
        run.train(steps)
    assert run.distance() < 2 * target
    run.train(1, lambda weight, _: weight.grad[0].mul_(300)).train(150)
    assert run.records[-1].target < 2.5 * target


def test_gossip_does_not_undo_synchronize() -> None:
    run = Run(controlled_streaming(topology="ring"), 8).train(10)
    run.optimizer.param_groups[0]["lr"] = 0.0
    run.optimizer.synchronize()
    assert run.train(4).distance() < 1e-4


class Rebinding(torch.optim.SGD):
    """Gives each parameter new memory, as some optimizers do."""

    def step(self, closure: Any = None) -> Any:
        for p in self.param_groups[0]["params"]:
            p.data = p.data - self.param_groups[0]["lr"] * p.grad


def test_steps_may_run_in_inference_mode_or_replace_the_data() -> None:
    plain = partial(torch.optim.SGD, lr=0.01)
    usual, rebound, inferring = (
        Run(controlled_streaming(), 4, k) for k in (plain, partial(Rebinding, lr=0.01), plain)
    )
    with torch.inference_mode():
        inferring.train(12)
    assert torch.equal(inferring.train(2).values(), usual.train(14).values())
    assert rebound.train(14).records[-1].target == pytest.approx(usual.records[-1].target, rel=0.01)


def test_layers_may_be_frozen_and_thawed() -> None:
    run = Run(controlled_streaming()).train(10)
    for is_trained in False, True:
        run.x[0].requires_grad_(is_trained)
        run.train(30, lambda weight, _: weight.requires_grad or setattr(weight, "grad", None))
    assert run.distance() < 1.5 * run.records[-1].target


@pytest.mark.parametrize("method", [streaming(), one_bit(4), streaming(topology="ring")], ids=str)
def test_each_streamed_round_records_the_distance(method: Method) -> None:
    run, ratios = Run(method, 8).train(1), []
    for _ in range(20):
        exact = run.distance()
        ratios.append(run.train(1).records[-1].distance / exact)
    assert ratios == pytest.approx([1.0] * 20, abs=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(("inner", "lr"), crossed([ADAM, SGD], [1e-4, 1e-2]))
def test_control_keeps_the_distance_at_a_multiple_of_the_step(inner: Any, lr: float) -> None:
    waits = inner is SGD
    run = Run(
        controlled_streaming(target=0.5 if waits else 3, translate=False), 4, partial(inner, lr=lr)
    )
    run.train(80)
    step = lr * 4096**0.5 * (0.19**-0.5 if waits else (0.1 / 1.9) ** 0.5)  # of momentum on noise
    distances = torch.tensor([run.train(1).distance() for _ in range(40)])
    assert distances.mean() / step == pytest.approx(0.5 if waits else 3, rel=0.3)
    assert {each.is_awaited for each in run.records[-40:]} == {waits}


def test_fewer_bytes_are_sent_as_the_rate_decays() -> None:
    run = Run(controlled_streaming(), 4, SGD).train(40)
    early = run.records[-1]
    run.optimizer.param_groups[0]["lr"] /= 30
    late = run.train(80).records[-1]
    assert (early.is_awaited, early.exchanges) == (True, 1)
    assert (late.is_awaited, late.share < 0.5) == (False, True)
    assert [each.step for each in run.records] == sorted({each.step for each in run.records})


@pytest.mark.parametrize("max_bytes", [600, 1500])
def test_a_cap_holds_in_each_step_and_is_named_when_it_binds(max_bytes: int) -> None:
    with pytest.warns(UserWarning, match=rf"above its target of .* max_bytes={max_bytes}"):
        run = Run(controlled_streaming(max_bytes=max_bytes, tolerance=0.1), 4, SGD).train(40)
    assert 0.6 * max_bytes < max(each.bytes_sent for each in run.records) / 4 <= max_bytes


@pytest.mark.filterwarnings("ignore:the consensus distance is")
def test_a_cap_holds_for_parts_that_are_rounded_up_to_whole_blocks() -> None:
    run = Run(controlled_streaming(share=1, max_bytes=500)).train(10)
    assert 250 < max(each.bytes_sent for each in run.records) / 4 <= 500


@pytest.mark.parametrize(
    ("share", "wait", "exchanges"), [(1, False, 0), (1, True, 1), (0.5, True, 1), (1.2, False, 2)]
)
def test_a_fixed_share_blocks_for_whole_exchanges(share: float, wait: bool, exchanges: int) -> None:
    last = Run(controlled_streaming(share=share, wait=wait), 2).train(3).records[-1]
    assert last.is_awaited * last.exchanges == exchanges


def test_a_constant_rate_is_raised_where_the_job_can_measure_it() -> None:
    controlled = controlled_streaming(target=2.2)
    for method, lr, gain in (controlled, 1e-4, 2), (streaming(), 1e-4, 1):
        run, rates = Run(method, 4, partial(ADAM, lr=lr)), []
        run.optimizer.inner.register_step_pre_hook(
            lambda o, *_, r=rates: r.append(o.param_groups[0]["lr"])
        )
        run.train(3)
        assert rates == pytest.approx([lr, gain * lr, gain * lr])  # the first step measures


@pytest.mark.slow
@pytest.mark.parametrize("way", ["step", "inner step", "tensor rate"])
@as_named()
def test_a_compiled_step_is_compiled_once_while_the_weights_change_their_size(way: str) -> None:
    torch.compiler.reset()
    lr = torch.tensor(2e-3) if way == "tensor rate" else 2e-3  # its gain follows the weights' size
    run, eager = (Run(controlled_streaming(), 8, partial(ADAM, lr=lr), [256]) for _ in range(2))
    graphs: list[Any] = []
    compiled = run.optimizer.inner if way == "inner step" else run.optimizer
    compiled.step = torch.compile(compiled.step, backend=lambda g, _: graphs.append(g) or g.forward)
    shrink = lambda weight: weight.grad.add_(weight, alpha=3)  # noqa: E731
    run.train(2, shrink)
    assert (first := len(graphs))
    with capped_rate():  # as in a compiled step, which each new rate would compile again
        expected = eager.train(10, shrink).values().mean(0)
    torch.testing.assert_close(run.train(8, shrink).values().mean(0), expected, atol=3e-3, rtol=0)
    assert len(graphs) == first


def test_each_part_meets_all_neighbours_of_a_graph_that_changes() -> None:
    run = Run(streaming(2, topology="one_peer_exponential", compress=None), 4, partial(SGD, lr=0.0))
    run.x[0].data += torch.arange(4.0)[:, None]
    assert run.train(4).distance() < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"compress": "fp16"}, {"topology": "ring"}], ids=str)
def test_streamed_dppf_keeps_the_radius(options: dict[str, Any]) -> None:
    graph = options.get("topology")
    runs = Run(dppf(stream=True, **options), 6), Run(dppf(topology=graph), 6)
    for each in runs:
        each.optimizer.total_steps = 200
    streamed, usual = (each.train(200).distance() for each in runs)
    assert streamed == pytest.approx(usual, rel=0.15)
    assert runs[0].records[-1].pushed
