"""``consensus-opt run --method`` with scripts for DDP that know nothing of the package."""

import copy
import gc
import io
import json
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock
from weakref import ref

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, quantized_gradients
from consensus_opt.advice import DIVERGING_RANKS
from consensus_opt.backends import traffic
from consensus_opt.cli import main
from consensus_opt.prefix import notices, patches, script_calls
from consensus_opt.prefix.local_steps import supervisor
from consensus_opt.prefix.options import Options, read_method
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, run_checks
from tests.support.shared_jobs import selected
from tests.support.thoroughness import long

CHECKS = Checks()
STEPS = 9
"""No round of a period of 2 falls into the last step."""
METHODS = ["dppf(2, lam=Linear(0.03))", "controlled_streaming(topology='ring')"]
MODEL_BYTES = 4 * (16 * 64 + 64 + 2 * 64 + 64 * 16 + 16)


def options(method: str, steps: int | None = STEPS, size: object = "auto") -> str:
    text = f"replica-size={size},method={method.encode().hex()}"
    return text if steps is None else f"{text},total-steps={steps}"


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 16))


def batch(step: int) -> Tensor:
    return torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * dist.get_rank() + step))


def loss_of(model: nn.Module, step: int) -> Tensor:
    return (model(batch(step)) - batch(step)).square().mean()


def adam(model: nn.Module, **settings: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01, **settings)


def train(model: nn.Module, *optimizers: Any, steps: range = range(STEPS)) -> None:
    for step in steps:
        model.zero_grad()
        loss_of(model, step).backward()
        for optimizer in optimizers:
            optimizer.step()


def state_of(model: nn.Module) -> Tensor:
    return torch.cat([each.flatten().float() for each in model.state_dict().values()])


def read(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def own_weights(model: nn.Module) -> Tensor:
    with supervisor.own_weights():
        return read(model)


def of_ranks(values: Tensor) -> Tensor:
    rows = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, values.detach())
    return torch.stack(rows)


def are_equal(values: Tensor) -> bool:
    return bool((of_ranks(values) == values).all())


def assert_ended_in_mean(model: nn.Module) -> None:
    """The last gradients were the worker's own, and weights and buffers are the same anyway."""
    assert not are_equal(next(model.parameters()).grad)
    assert are_equal(state_of(model))
    assert torch.equal(own_weights(model), read(model))


def hidden(optimizer: Any) -> ConsensusOptimizer:
    (hook,) = optimizer._optimizer_state_dict_post_hooks.values()
    return hook.__self__


@cache
def plainly_trained() -> DDP:
    ddp = DDP(network())
    train(ddp, adam(ddp))
    return ddp


def expected() -> Tensor:
    """Return the result of the plainest script."""
    return state_of(plainly_trained())


@contextmanager
def saying(*parts: str) -> Iterator[None]:
    notices.say.cache_clear()
    with redirect_stderr(io.StringIO()) as printed:
        yield
    for part in parts:
        assert printed.getvalue().count(part) == (dist.get_rank() == 0), printed.getvalue()


@CHECKS.add
def the_optimizer_may_come_first_and_keeps_its_class_and_hooks(rank: int) -> None:
    model = network()
    optimizer = adam(model)
    calls = []
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
    optimizer.register_step_post_hook(lambda *_: calls.append("hook"))
    optimizer.step = mock.Mock(wraps=optimizer.step)
    with saying("Training starts on 2 workers", f"Step {STEPS} averages the workers"):
        train(DDP(model), optimizer, scheduler)
    assert type(optimizer) is torch.optim.AdamW
    assert len(calls) == optimizer.step.call_count == STEPS
    assert_ended_in_mean(model)
    assert torch.equal(state_of(model), expected())


@CHECKS.add
def the_options_of_ddp_change_nothing(rank: int) -> None:
    for name in "static_graph", "find_unused_parameters", "gradient_as_bucket_view":
        ddp = DDP(network(), **{name: True})
        train(ddp, adam(ddp))
        assert torch.equal(state_of(ddp), expected()), name


@CHECKS.add
def the_route_of_the_hidden_optimizer_takes_each_setting(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    train(ddp, optimizer, steps=range(2))
    first = hidden(optimizer).method
    for step, method in (2, quantized_gradients()), (4, quantized_gradients(32)):
        hidden(optimizer).set_method(method)
        train(ddp, optimizer, steps=range(step, step + 2))
        assert all(are_equal(p) and are_equal(p.grad) for p in ddp.parameters())
    hidden(optimizer).set_method(first)
    train(ddp, optimizer, steps=range(6, STEPS))
    assert_ended_in_mean(ddp)


@CHECKS.add
def control_measures_only_the_local_steps(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS):
        train(ddp, optimizer, steps=range(step, step + 1))
        if hidden(optimizer).method.steering:  # it learns of an update in the step after it
            assert bool(hidden(optimizer)._worker.state.steering.motion.weight) == (step >= 2)


@CHECKS.add
def rank_0_may_evaluate_and_save_alone(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS):
        train(ddp.train(), optimizer, steps=range(step, step + 1))
        if rank == 0 and 0 < step < STEPS - 1:  # plain DDP would hang after the other two
            with torch.no_grad():
                loss_of(ddp.eval(), 0)
            torch.save([ddp, optimizer, optimizer.state_dict()], file := io.BytesIO())
            assert b"consensus_opt" not in file.getvalue()
            twin = copy.deepcopy(ddp)
            assert (twin.require_backward_grad_sync, twin.broadcast_buffers) == (True, True)
    assert torch.equal(read(ddp), read(plainly_trained()))


def sent_by(call: Callable[..., object], *args: Any, **kwargs: Any) -> int:
    """Return the bytes that the prefix counts for torch's own collectives in a call."""
    with mock.patch.object(script_calls, "traffic", wraps=traffic) as counter:
        call(*args, **kwargs)
    return sum(each.args[1] for each in counter.count.call_args_list)


@CHECKS.add
def the_summary_counts_what_ddp_has_sent(rank: int) -> None:
    def averaged_bytes(hook: Any, passes: int, skips: bool) -> float:
        ddp = DDP(network())
        ddp.register_comm_hook(None, hook)
        optimizer = adam(ddp)
        in_backward = 0
        for step in range(STEPS):
            optimizer.zero_grad()
            for part in range(passes):
                with ddp.no_sync() if skips and part < passes - 1 else nullcontext():
                    in_backward += sent_by(loss_of(ddp, passes * step + part).backward)
            optimizer.step()
        assert_ended_in_mean(ddp)
        assert hidden(optimizer).summary()["link_bytes"] > in_backward + MODEL_BYTES
        return in_backward

    assert averaged_bytes(default_hooks.allreduce_hook, 3, skips=True) == MODEL_BYTES
    assert averaged_bytes(default_hooks.allreduce_hook, 3, skips=False) == 3 * MODEL_BYTES
    assert averaged_bytes(default_hooks.fp16_compress_hook, 1, skips=False) == MODEL_BYTES / 2


@CHECKS.add
def each_worker_skips_its_own_overflows_and_misses_no_round(rank: int) -> None:
    """The first overflow reaches all ranks through DDP. The last falls into the last step."""
    for is_fused in False, True:
        ddp = DDP(network())
        optimizer = adam(ddp, fused=is_fused)
        scaler = torch.amp.GradScaler("cpu", 1024.0)
        for step in range(STEPS):
            optimizer.zero_grad()
            factor = torch.inf if rank == 1 and step in (0, 2, STEPS - 1) else 1.0
            scaler.scale(factor * loss_of(ddp, step)).backward()
            if step % 2:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        state = optimizer.state[ddp.module[0].weight]
        assert state["step"] == STEPS - (3 if rank else 1)
        assert scaler.get_scale() == 1024 / (8 if rank else 2)
        assert state["exp_avg"].abs().max() < 0.1
        assert_ended_in_mean(ddp)


@CHECKS.add
def two_optimizers_may_share_a_model(rank: int) -> None:
    ddp = DDP(network())
    train(ddp, adam(ddp.module[:2]), torch.optim.SGD(ddp.module[2:].parameters(), lr=0.1))
    assert_ended_in_mean(ddp)


@CHECKS.add
def the_generator_of_a_gan_may_step_less_often(rank: int) -> None:
    generator, critic = DDP(network()), DDP(network())
    of_generator, of_critic = adam(generator), adam(critic)
    for step in range(STEPS):
        fake = generator(batch(step))
        critic.zero_grad()
        critic(fake.detach()).square().mean().backward()
        of_critic.step()
        if step % 3 == 0:
            generator.zero_grad()
            critic(fake).square().mean().neg().backward()
            of_generator.step()
    assert_ended_in_mean(critic)
    assert not are_equal(generator.module[0].weight.grad)
    assert are_equal(nn.utils.parameters_to_vector(generator.parameters()))


@CHECKS.add
def a_script_may_rebuild_ddp_and_its_optimizer(rank: int) -> None:
    for keeps_optimizer in True, False:
        model = network()
        optimizer = adam(model)
        model[0].requires_grad_(False)
        train(DDP(model), optimizer, steps=range(3))
        model[0].requires_grad_(True)
        optimizer = optimizer if keeps_optimizer else adam(model)
        sent = sent_by(train, DDP(model), optimizer, steps=range(3, STEPS))
        assert_ended_in_mean(model)
        assert MODEL_BYTES <= sent < 2 * MODEL_BYTES


@CHECKS.add
def a_new_ddp_may_hold_more_of_the_optimizers_parameters(rank: int) -> None:
    model = network()
    optimizer = adam(model)
    train(nn.Sequential(model[:3], DDP(model[3])), optimizer, steps=range(3))
    train(DDP(model), optimizer, steps=range(3, STEPS))
    assert_ended_in_mean(model)


@CHECKS.add
def replicate_ends_with_the_mean_of_its_buffers(rank: int) -> None:
    model = replicate(network())
    train(model, adam(model))
    assert_ended_in_mean(model)


@CHECKS.add
def an_optimizer_around_another_may_overflow_and_has_the_clock(rank: int) -> None:
    class Outer(torch.optim.Optimizer):
        """Like Lookahead, it leaves out torch's constructor, and keeps slow weights."""

        def __init__(self, base: Any) -> None:
            self.base = base
            self.param_groups = base.param_groups

        def step(self) -> None:
            self.base.step()
            for p in self.param_groups[0]["params"]:
                self.base.state[p].setdefault("lookahead_slow_buff", p.detach().clone())

    ddp = DDP(network())
    outer = Outer(adam(ddp, fused=True))
    saved = torch.optim.SGD(ddp.parameters())
    saved.param_groups = outer.param_groups  # as SAM has it
    scaler = torch.amp.GradScaler("cpu", 1024.0)
    for step in range(STEPS):
        ddp.zero_grad()
        scaler.scale(loss_of(ddp, step) * (torch.inf if (rank, step) == (1, 3) else 1)).backward()
        scaler.step(outer)
        scaler.update()
    assert_ended_in_mean(ddp)
    assert all(torch.equal(p, s["lookahead_slow_buff"]) for p, s in outer.base.state.items())
    assert json.loads(saved.state_dict()["param_groups"][0]["consensus"])["clock"] == STEPS


@CHECKS.add
def parameters_outside_of_ddp_stay_local(rank: int) -> None:
    ddp = DDP(network())
    own = nn.Parameter(torch.full([3 + rank], float(rank)))
    train(ddp, torch.optim.SGD([*ddp.parameters(), own], lr=0.1))
    assert_ended_in_mean(ddp)
    assert (own == rank).all()


def saved_by_rank_0(ddp: DDP, optimizer: Any) -> Any:
    torch.save([ddp.state_dict(), optimizer.state_dict()], file := io.BytesIO())
    dist.broadcast_object_list(files := [file.getvalue()])
    return torch.load(io.BytesIO(files[0]), weights_only=True)


@CHECKS.add
def a_resume_continues_the_clock_and_the_schedule(rank: int) -> None:
    """SGD counts no steps, so only the saved clock can tell."""
    ddp = DDP(network())
    first = torch.optim.SGD(ddp.parameters(), lr=0.1)
    train(ddp, first, steps=range(5))
    weights, state = saved_by_rank_0(ddp, first)
    train(ddp, first, steps=range(5, STEPS))
    push = hidden(first).summary().get("push")
    new = DDP(network())
    for model, optimizer in (ddp, first), (new, torch.optim.SGD(new.parameters())):
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        train(model, optimizer, steps=range(5, STEPS))
        assert hidden(optimizer).clock == STEPS
        assert hidden(optimizer).summary().get("push") == push
        assert_ended_in_mean(model)


@CHECKS.add
def adam_tells_the_step_of_a_checkpoint_without_a_clock(rank: int) -> None:
    ddp = DDP(network())
    train(ddp, optimizer := adam(ddp), steps=range(5))
    _, state = saved_by_rank_0(ddp, optimizer)
    del state["param_groups"][0]["consensus"]
    ddp = DDP(network())
    (optimizer := adam(ddp)).load_state_dict(state)
    train(ddp, optimizer, steps=range(5, STEPS))
    assert_ended_in_mean(ddp)


@CHECKS.add
def a_job_that_goes_on_after_its_last_step_says_so(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    with saying("Training goes on after step 9"):
        train(ddp, optimizer, steps=range(11))


@CHECKS.add
def a_waiting_rank_names_the_cause(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    store = dist.distributed_c10d._get_default_store()

    def say(text: str) -> None:
        if text.startswith("Rank 0 has waited"):
            store.set("notice", text)

    with mock.patch.multiple(notices, NOTICE_SECONDS=0.2, say=say):
        train(ddp, optimizer, steps=range(3))
        if rank == 1:  # it goes on only when rank 0 has spoken
            assert DIVERGING_RANKS.encode() in store.get("notice")
        train(ddp, optimizer, steps=range(3, STEPS))


@CHECKS.add
def a_ddp_with_a_hook_of_its_own_trains_as_before(rank: int) -> None:
    ddp = DDP(network())
    ddp.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    with saying("--method has no effect in a DDP with a hook of its own"):
        train(ddp, adam(ddp), steps=range(3))
    assert are_equal(ddp.module[0].weight.grad)


@CHECKS.add
def a_discarded_model_is_freed(rank: int) -> None:
    ddp = DDP(network())
    train(ddp, adam(ddp))
    weight = ref(ddp.module[0].weight)
    del ddp
    for _ in range(3):
        gc.collect()
    assert weight() is None


@CHECKS.add
def the_method_of_a_script_wins_also_after_a_warm_up(rank: int) -> None:
    """It comes last, because the prefix is idle from here on."""
    ddp = DDP(network())
    train(ddp, inner := adam(ddp), steps=range(3))
    with saying("has a method of its own, which wins"):
        train(ddp, ConsensusOptimizer(inner, quantized_gradients(), model=ddp), steps=range(2))
    assert are_equal(ddp.module[0].weight.grad)
    assert are_equal(ddp.module[0].weight)


def with_the_prefix(rank: int, method: str, names: list[str]) -> Any:
    patches.start(options(method))
    with mock.patch.object(notices, "_LOGGED_OPTIMIZERS", math.inf):  # each check is a script
        return run_checks(rank, {name: CHECKS[name] for name in names})


@pytest.fixture(scope="module", params=[METHODS[0], pytest.param(METHODS[1], marks=long)])
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_ranks(2, with_the_prefix, request.param, selected(request, CHECKS, "name"))


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


SIZES = {"local_sgd(2)": 2, "dppf(period=2)": 1, 'consensus_control("ring")': 1}
"""The ranks of a worker under each method."""


def records_of(method: str, folder: Path) -> Path:
    return folder / "a folder, new" / f"{method.partition('(')[0]}.jsonl"


def with_our_lines(method: str) -> Tensor:
    """The edited script lets DDP average its first gradients too, and so has the same numbers."""
    ddp = DDP(network())
    loss_of(ddp, 0).backward()
    settings = {"replica_size": SIZES[method], "total_steps": STEPS, "broadcast": False}
    optimizer = ConsensusOptimizer(adam(ddp), read_method(method), model=ddp, **settings)
    optimizer._worker.context.diagnostics.watch(None)
    optimizer._worker.expect_averaged_gradients()
    optimizer.step()
    train(ddp, optimizer, steps=range(1, STEPS))
    optimizer.synchronize()
    return read(ddp)


def assert_gossip_renews_its_mean_in_every_eighth_round() -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    latest = read(ddp)
    for step in range(1, 18):
        train(ddp, optimizer, steps=range(step, step + 1))
        own = of_ranks(own_weights(ddp))
        assert step == 1 or not torch.equal(own[0], own[2])
        latest = own.mean(0) if step % 8 == 0 else latest
        assert are_equal(read(ddp))
        torch.testing.assert_close(read(ddp), latest)


def on_four_ranks(rank: int, folder: Path) -> None:
    job = patches.start(options("gossip_sgd('ring')", steps=20))
    assert_gossip_renews_its_mean_in_every_eighth_round()
    unedited = {}
    for method, size in SIZES.items():
        records = bytes(records_of(method, folder)).hex()
        job.configure(Options.parse(f"{options(method, size=size)},records={records}"))
        job._optimizers = 0  # each is the first of its script
        ddp = DDP(network())
        train(ddp, adam(ddp))
        unedited[method] = read(ddp)
    for method, weights in unedited.items():  # the prefix is idle from here on
        assert torch.equal(weights, with_our_lines(method)), method


def test_gossip_has_a_mean_and_each_method_is_bitwise_the_edited_script(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_ranks(4, on_four_ranks, tmp_path)
    for method, size in SIZES.items():
        records = records_of(method, tmp_path)
        lines = list(map(json.loads, records.read_text().splitlines()))
        assert {(each["rank"], each["workers"]) for each in lines} == {(0, 4 // size)}
        assert not any(each["gradient_bytes"] for each in lines)
        assert main(["report", str(records), f"--out={tmp_path}/report.png"]) == 0
        assert records.stem in capsys.readouterr().out


def with_distributed_checkpoints(rank: int, folder: Path) -> None:
    def state(model: DDP, optimizer: Any) -> dict[str, Any]:
        names = "model_state_dict", "optim_state_dict"
        return dict(zip(names, get_state_dict(model, optimizer), strict=True))

    patches.start(options("dppf(2)"))
    first, resumed = DDP(network()), DDP(network())
    train(first, optimizer := torch.optim.SGD(first.parameters(), 0.1, 0.9), steps=range(5))
    dcp.save(state(first, optimizer), checkpoint_id=folder)
    optimizer = torch.optim.SGD(resumed.parameters(), 0.1, 0.9)
    dcp.load(loaded := state(resumed, optimizer), checkpoint_id=folder)
    set_state_dict(resumed, optimizer, **loaded)
    assert torch.equal(read(resumed), read(first))
    assert are_equal(own_weights(resumed))
    train(resumed, optimizer, steps=range(5, STEPS))
    assert_ended_in_mean(resumed)


def test_a_distributed_checkpoint_holds_the_mean_and_the_clock(tmp_path: Path) -> None:
    run_ranks(2, with_distributed_checkpoints, tmp_path)


def with_wrong_total_steps(rank: int) -> None:
    job = patches.start(options("local_sgd(4)"))

    def run(method: str, steps: int | None) -> Any:
        job.configure(Options.parse(options(method, steps)))
        ddp = DDP(network())
        train(ddp, optimizer := adam(ddp))
        return hidden(optimizer).workers.monitor.log.missing_mean()

    assert not run("local_sgd(16)", None)
    for method in "local_sgd(17)", "dppf", "gossip_sgd('ring')":
        with pytest.raises(ValueError, match="Add --total-steps N to consensus-opt run"):
            run(method, None)
    assert not run("dppf", STEPS + 1)
    for method, saved in {"local_sgd(17)": "an earlier step", METHODS[1]: "worker 0's"}.items():
        warning = run(method, 100)
        assert saved in warning
        assert f"write --total-steps {STEPS}" in warning


def test_a_push_gossip_and_rare_rounds_need_the_number_of_steps() -> None:
    run_ranks(2, with_wrong_total_steps)


def compiled(rank: int) -> None:
    patches.start(options(METHODS[0]))
    ddp = DDP(network())
    optimizer = adam(ddp)
    optimizer.step = torch.compile(optimizer.step, backend="eager")
    train(torch.compile(ddp, backend="eager"), optimizer)
    assert_ended_in_mean(ddp)


def test_the_model_and_the_step_may_be_compiled() -> None:
    run_ranks(2, compiled)


def quantized(rank: int, records: Path) -> None:
    patches.start(f"{options('quantized_gradients(8)')},records={bytes(records).hex()}")
    expected()


def test_quantized_gradients_take_the_same_options(tmp_path: Path) -> None:
    run_ranks(2, quantized, records := tmp_path / "run.jsonl")
    lines = list(map(json.loads, records.read_text().splitlines()))
    assert [(each["step"], int(each["bits"])) for each in lines] == [
        (1 + i, 8) for i in range(STEPS)
    ]
    assert main(["report", str(records), f"--out={tmp_path}/report.png"]) == 0
