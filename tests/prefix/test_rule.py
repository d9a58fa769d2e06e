"""The rule for local steps under ``consensus-opt run``, with a script for DDP.

The weights hold the workers' mean as of the latest round. Only a training pass and the optimizer's
step get the worker's own, to which the script's writes are added. ``test_rule_property.py``
combines such uses at random.
"""

import copy
import gc
import io
import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr
from functools import cache
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.jit._script import script  # public until torch 2.15
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

from consensus_opt.prefix import notices, patches
from consensus_opt.prefix.options import Options
from consensus_opt.worker.log import run_log
from tests.prefix.test_local_steps import (
    adam,
    are_equal,
    loss_of,
    of_ranks,
    options,
    own_weights,
    read,
    train,
)
from tests.prefix.test_local_steps import network as with_batch_norm
from tests.support.engines import closing_groups
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, attempt
from tests.support.shared_jobs import selected

CHECKS = Checks()
STEPS, PERIOD = 24, 4
DPPF = f"dppf({PERIOD}, lam=0.01)"
INPUTS = torch.randn(20, 16, generator=torch.Generator().manual_seed(1))


def restart(method: str = DPPF, steps: int = STEPS) -> None:
    """Give the prefix of this process the options of a new job."""
    patches.switch_on(Options.parse(options(method, steps)))._logs = notices.Logs()
    notices.say.cache_clear()


def has_local_steps() -> bool:
    return patches.job_of_process().options.has_local_steps


def network() -> nn.Sequential:
    """Return a model whose outputs depend on nothing but its weights."""
    model = with_batch_norm()
    model[1] = nn.LayerNorm(64)
    return model


@torch.no_grad()
def outputs_of(model: nn.Module) -> Tensor:
    outputs = model.eval()(INPUTS)
    model.train()
    return outputs


def after_steps(steps: int) -> tuple[DDP, Any]:
    ddp = DDP(network())
    train(ddp, optimizer := adam(ddp), steps=range(steps))
    return ddp, optimizer


def trained(between: Callable[[DDP, int], Any]) -> Tensor:
    """Return the worker's weights before the last step, if the script does this after each step."""
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(1, STEPS):
        train(ddp, optimizer, steps=range(step - 1, step))
        between(ddp, step)
    assert has_local_steps()
    assert not are_equal(own_weights(ddp))
    return own_weights(ddp)


@cache
def undisturbed() -> Tensor:
    return trained(lambda *_: None)


# ---------------------------------------------------------------------- reads


@CHECKS.add
def both_passes_of_a_gradient_cache_get_the_same_weights(rank: int) -> None:
    restart()
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS):
        optimizer.zero_grad()
        with torch.no_grad():
            cached = loss_of(ddp, step)
        loss = loss_of(ddp, step)
        assert torch.equal(cached, loss), step
        loss.backward()
        optimizer.step()


@CHECKS.add
def the_weights_hold_the_mean_of_the_latest_round(rank: int) -> None:
    """The pushes of two workers cancel, so a round leaves their mean as it is."""
    latest = read(network())

    def look(ddp: DDP, step: int) -> None:
        if step % PERIOD == 0:
            latest.copy_(of_ranks(own_weights(ddp)).mean(0))
        assert_close(read(ddp), latest)
        evaluated = outputs_of(ddp)
        assert are_equal(evaluated)
        torch.save(ddp.module.state_dict(), file := io.BytesIO())
        (twin := network()).load_state_dict(torch.load(io.BytesIO(file.getvalue())))
        assert torch.equal(outputs_of(twin), evaluated)
        assert torch.equal(outputs_of(copy.deepcopy(ddp.module)), evaluated)

    assert torch.equal(trained(look), undisturbed())


@CHECKS.add
def each_way_to_read_a_weight_gives_the_common_model(rank: int) -> None:
    reads: list[Callable[[Any], Tensor]] = [
        lambda weight: ThreadPoolExecutor(1).submit(weight.clone).result(),
        torch.compile(lambda weight: weight + 0, backend="eager", fullgraph=True),
        lambda weight: torch.func.grad(lambda x: (x * weight).sum())(torch.ones_like(weight)),
        nn.Parameter,
        lambda weight: torch.from_numpy(weight.detach().numpy()),
        lambda weight: pickle.loads(pickle.dumps(weight)),
        copy.deepcopy,
    ]

    def look(ddp: DDP, step: int) -> None:
        weight = ddp.module[0].weight
        assert type(weight) is nn.Parameter
        assert are_equal(weight)
        for number, way in enumerate(reads):
            assert torch.equal(way(weight), weight), (number, step)

    assert torch.equal(trained(look), undisturbed())


@CHECKS.add
def a_read_between_accumulated_batches_is_common(rank: int) -> None:
    ddp, _ = after_steps(6)
    loss_of(ddp, 6).backward()
    assert are_equal(read(ddp))
    assert not are_equal(ddp.module[0].weight.grad)
    assert not are_equal(ddp(INPUTS))


@CHECKS.add
def a_moving_average_is_one_model(rank: int) -> None:
    average = AveragedModel(network(), multi_avg_fn=get_ema_multi_avg_fn(0.9))
    trained(lambda ddp, _: average.update_parameters(ddp.module))
    assert are_equal(outputs_of(average))
    assert not torch.equal(read(average), read(network()))


@CHECKS.add
def a_teacher_sees_the_common_model_before_and_between_the_passes(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS - 1):
        optimizer.zero_grad()
        assert are_equal(outputs_of(ddp.module))
        loss = loss_of(ddp, step)
        assert are_equal(outputs_of(ddp.module))
        loss.backward()
        optimizer.step()
    assert torch.equal(own_weights(ddp), undisturbed())


@CHECKS.add
def a_hook_of_the_step_reads_the_common_model_also_through_an_old_state_dict(rank: int) -> None:
    ddp = DDP(network())
    live = ddp.module.state_dict()["0.weight"]
    average = live.clone()
    optimizer = adam(ddp)
    optimizer.register_step_post_hook(lambda *_: average.lerp_(live, 0.1))
    train(ddp, optimizer, steps=range(10))
    assert not are_equal(own_weights(ddp))
    assert are_equal(average)
    assert not torch.equal(average, network()[0].weight)


@CHECKS.add
def a_closure_follows_the_rule_too(rank: int) -> None:
    ddp, optimizer = after_steps(6)

    def closure() -> Tensor:
        assert are_equal(read(ddp))
        (loss := loss_of(ddp, 6)).backward()
        return loss

    assert optimizer.step(closure=closure) > 0


@CHECKS.add
def no_habit_of_looking_changes_the_training(rank: int) -> None:
    def look(ddp: DDP, step: int) -> None:
        model = ddp.module.eval()
        inputs = INPUTS.clone().requires_grad_()
        assert are_equal(*torch.autograd.grad(model(inputs).sum(), inputs))
        if step % 5 == 4:
            ddp.load_state_dict(copy.deepcopy(ddp.state_dict()))
        if rank == 0 and step == 6:
            exported = torch.export.export(model, (INPUTS,)).module()(INPUTS)
            assert_close(exported, outputs_of(model))
            script(copy.deepcopy(model))
        model.train()
        if step % 4 != 1:  # after the first step, or after each, it would be a gradient cache's
            with torch.no_grad():
                assert are_equal(model(INPUTS))
        loss_of(model, 0)  # no backward pass follows
        assert are_equal(outputs_of(model))

    assert torch.equal(trained(look), undisturbed())


@CHECKS.add
def ctrl_c_in_a_pass_leaves_the_common_model(rank: int) -> None:
    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    def look(ddp: DDP, step: int) -> None:
        model, before = ddp.module, read(ddp)
        with model[2].register_forward_hook(interrupt), pytest.raises(KeyboardInterrupt):
            model(INPUTS)
        assert torch.equal(read(ddp), before)
        (inputs := INPUTS.clone().requires_grad_()).register_hook(interrupt)
        with pytest.raises(KeyboardInterrupt):
            torch.autograd.grad(model(inputs).sum(), inputs)
        assert torch.equal(read(ddp), before)

    assert torch.equal(trained(look), undisturbed())


@CHECKS.add
def no_step_between_two_rounds_waits_for_another_rank(rank: int) -> None:
    """Rank 1 takes steps 6 and 7 only after rank 0 has."""
    store = dist.distributed_c10d._get_default_store()
    ddp, optimizer = after_steps(5)
    if rank == 1:
        store.wait(["is ahead"])
    train(ddp, optimizer, steps=range(5, 7))
    store.set("is ahead", "")
    train(ddp, optimizer, steps=range(7, 8))


# ---------------------------------------------------------------------- writes


@CHECKS.add
def a_decay_by_hand_reaches_the_worker_and_the_common_model(rank: int) -> None:
    def decay(ddp: DDP, step: int) -> None:
        own, common = own_weights(ddp), read(ddp)
        for each in ddp.parameters():
            if step % 2:
                each.data.mul_(0.9)
            else:
                each.data = 0.9 * each.data
        assert torch.equal(read(ddp), 0.9 * common)
        assert_close(own_weights(ddp), own - 0.1 * common)

    trained(decay)


@CHECKS.add
def each_pass_obeys_a_mask_until_the_script_regrows_a_weight(rank: int) -> None:
    for saves_own in False, True:  # as the frameworks do for the file of a worker
        ddp = DDP(network())
        optimizer = adam(ddp)
        weight = ddp.module[3].weight
        seen: list[Tensor] = []
        ddp.module[3].register_forward_hook(lambda m, *_, s=seen: s.append(m.weight.data.clone()))
        for step in range(14):
            train(ddp, optimizer, steps=range(step, step + 1))
            weight.data[:, ::2] = 0
            if saves_own:
                own_weights(ddp)
        assert not any(each[:, ::2].any() for each in seen[PERIOD:])
        assert seen[-1][:, 1::2].all()
        weight.data[:, 0] = 0.5
        loss_of(ddp, 14)
        assert_close(seen[-1][:, 0], weight.data[:, 0], atol=0.05, rtol=0)
        assert not seen[-1][:, 2::2].any()


@CHECKS.add
def a_moving_average_may_take_the_place_of_the_weights(rank: int) -> None:
    def loads(model: nn.Module, values: dict[str, Tensor]) -> dict[str, Tensor]:
        kept = copy.deepcopy(model.state_dict())
        model.load_state_dict(values)
        return kept

    def assigns(model: nn.Module, values: dict[str, Tensor]) -> dict[str, Tensor]:
        kept = model.state_dict()
        for name, each in model.named_parameters():
            each.data = values[name]
        return kept

    average = network()

    def swap(ddp: DDP, step: int) -> None:
        exchange = loads if step % 3 else assigns
        kept = exchange(ddp.module, average.state_dict())
        assert torch.equal(outputs_of(ddp), outputs_of(average))
        exchange(ddp.module, kept)

    assert torch.equal(trained(swap), undisturbed())


@CHECKS.add
def a_rollback_replaces_the_workers_own_weights(rank: int) -> None:
    for further_steps, loads_optimizer in (5, False), (1, True):
        ddp, optimizer = after_steps(5)
        weights, state = copy.deepcopy([ddp.state_dict(), optimizer.state_dict()])
        saved = read(ddp)
        train(ddp, optimizer, steps=range(further_steps))
        ddp.load_state_dict(weights)
        if loads_optimizer:
            optimizer.load_state_dict(state)
        assert torch.equal(own_weights(ddp), saved)
        train(ddp, optimizer, steps=range(12))
        assert are_equal(read(ddp))
        assert not torch.equal(read(ddp), saved)


@CHECKS.add
def the_perturbation_of_sam_is_the_workers_own(rank: int) -> None:
    for restores in True, False:
        ddp, optimizer = after_steps(4)
        for step in range(4, STEPS - 1):
            optimizer.zero_grad()
            loss_of(ddp, step).backward()
            before = own_weights(ddp)
            moves = [(each, each.data.clone(), 0.05 * each.grad) for each in ddp.parameters()]
            for each, _, move in moves:
                each.data.add_(move)
            loss_of(ddp, step).backward()
            for each, kept, move in moves:
                each.data = kept if restores else each.data - move
            assert torch.allclose(own_weights(ddp), before, atol=1e-6)
            optimizer.step()
        assert has_local_steps()


# ---------------------------------------------------------------------- optimizers


@CHECKS.add
def two_optimizers_keep_one_model(rank: int) -> None:
    """The first holds a part of the model, and the second the rest or all of it."""
    for first_of_second in 2, 0:
        ddp = DDP(network())
        optimizers = adam(ddp.module[:2]), adam(ddp.module[first_of_second:])
        for step in range(STEPS):
            train(ddp, *optimizers, steps=range(step, step + 1))
            assert are_equal(read(ddp)), step
            assert are_equal(own_weights(ddp)) == (step in (0, STEPS - 1)), step
        assert has_local_steps()


@CHECKS.add
def a_new_optimizer_goes_on_whenever_the_old_one_is_freed(rank: int) -> None:
    for is_freed in False, rank == 0:
        ddp, old = after_steps(6)
        before = read(ddp)
        if is_freed:
            del old
            gc.collect()
        optimizer = adam(ddp)
        for step in range(6, STEPS):
            train(ddp, optimizer, steps=range(step, step + 1))
            assert are_equal(read(ddp)), step
        assert not torch.equal(read(ddp), before)
        assert torch.equal(own_weights(ddp), read(ddp))
        assert has_local_steps()


class StepsItself(nn.Module):
    """Like Lightning's manual optimization, it takes the whole step inside of its call."""

    def __init__(self) -> None:
        super().__init__()
        self.ddp = DDP(network())
        self.optimizer = adam(self)

    def forward(self, step: int) -> None:
        train(self.ddp, self.optimizer, steps=range(step, step + 1))


@CHECKS.add
def a_step_may_lie_inside_of_a_training_pass(rank: int) -> None:
    model = StepsItself()
    for step in range(STEPS - 1):
        model(step)
        assert are_equal(read(model))
    assert torch.equal(own_weights(model), undisturbed())


@CHECKS.add
def ten_optimizers_print_few_lines(rank: int) -> None:
    run_log.summarize_all()  # those of the earlier checks
    restart(steps=2)
    with redirect_stderr(io.StringIO()) as printed:
        for _ in closing_groups(range(10)):
            after_steps(2)
        run_log.summarize_all()
    assert len(printed.getvalue().splitlines()) <= 3 * 8, printed.getvalue()
    assert printed.getvalue().count("Training with 10 optimizers ended") == (rank == 0)
    assert printed.getvalue().count("Time: 20 steps") == (rank == 0)


# ---------------------------------------------------------------------- compiled code


@CHECKS.add
def a_compiled_model_has_the_common_model(rank: int) -> None:
    ddp = DDP(torch.compile(network(), backend="eager", fullgraph=True))
    optimizer = adam(ddp)
    for model in ddp, torch.compile(ddp, backend="eager"):
        train(model, optimizer, steps=range(6))
        assert not are_equal(own_weights(ddp))
        assert are_equal(outputs_of(model))


@CHECKS.add
def a_compiled_function_around_the_wrapper_trains_the_workers_own_weights(rank: int) -> None:
    ddp, optimizer = after_steps(0)
    forward = torch.compile(lambda inputs: ddp(inputs), backend="eager")
    for step in range(STEPS - 1):
        optimizer.zero_grad()
        loss_of(forward, step).backward()
        optimizer.step()
    assert torch.equal(own_weights(ddp), undisturbed())


@CHECKS.add
def a_compiled_evaluation_is_common_and_is_compiled_once(rank: int) -> None:
    ddp, optimizer = after_steps(2)
    graphs = []

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    def evaluate(inputs: Tensor) -> Tensor:
        with torch.no_grad():
            return ddp.module[0](inputs)

    for step in range(2, 12):
        train(ddp, optimizer, steps=range(step, step + 1))
        assert are_equal(evaluate(INPUTS))
    assert len(graphs) == 1
    assert has_local_steps()


@CHECKS.add
def a_model_in_torchscript_has_the_common_model(rank: int) -> None:
    ddp = DDP(script(network()))
    train(ddp, adam(ddp), steps=range(6))
    assert not are_equal(own_weights(ddp))
    assert are_equal(outputs_of(ddp.module))


# ---------------------------------------------------------------------- buffers


@CHECKS.add
def batch_norm_evaluates_alike_through_the_wrapper(rank: int) -> None:
    ddp = DDP(with_batch_norm())
    optimizer = adam(ddp)
    for start in 0, 6:
        train(ddp, optimizer, steps=range(start, start + 6))
        assert not are_equal(ddp.module[1].running_mean)
        assert are_equal(outputs_of(ddp))


@CHECKS.add
def the_mean_of_gossip_leaves_a_later_backward_pass_intact(rank: int) -> None:
    restart("gossip_sgd('ring')")
    ddp = DDP(with_batch_norm())
    optimizer = adam(ddp.module[3])
    for step in range(9):
        inputs = INPUTS.clone().requires_grad_()
        features = ddp.module[:2](inputs)
        train(ddp, optimizer, steps=range(step, step + 1))
        torch.autograd.grad(features.sum(), inputs)
    assert are_equal(read(ddp))


def with_buffers(**settings: Any) -> tuple[DDP, Any]:
    model = with_batch_norm()
    model.register_buffer("scale", torch.zeros(3))
    model.register_buffer("codes", torch.zeros(5000, dtype=torch.int64))
    ddp = DDP(model, **settings)
    return ddp, adam(ddp)


@CHECKS.add
def a_buffer_that_all_ranks_write_is_rank_0s_after_the_next_steps(rank: int) -> None:
    ddp, optimizer = with_buffers()
    train(ddp, optimizer, steps=range(9))
    ddp.module.scale.fill_(1 + rank)
    train(ddp, optimizer, steps=range(9, 11))
    assert (ddp.module.scale == 1).all()


@CHECKS.add
def a_buffer_that_one_rank_writes_gets_rank_0s_values(rank: int) -> None:
    for writer in 0, 1:
        ddp, optimizer = with_buffers()
        train(ddp, optimizer, steps=range(6))
        if rank == writer:
            ddp.module.codes[-1] = 7
        train(ddp, optimizer, steps=range(6, STEPS - 1))
        assert ddp.module.codes[-1] == (7 if writer == 0 else 0)


@CHECKS.add
def the_last_step_averages_only_statistics(rank: int) -> None:
    for broadcasts in True, False:
        ddp, optimizer = with_buffers(broadcast_buffers=broadcasts)
        train(ddp, optimizer, steps=range(STEPS - 1))
        ddp.module.scale.fill_(1 + rank)
        train(ddp, optimizer, steps=range(STEPS - 1, STEPS))
        assert of_ranks(ddp.module.scale)[:, 0].tolist() == [1, 1 if broadcasts else 2]
        assert are_equal(ddp.module[1].running_mean)


def run_checks(rank: int, checks: dict[str, Callable[[int], None]]) -> Any:
    """Attempt each check as a job of its own."""
    results = {}
    for name, check in checks.items():
        restart()
        results[name] = attempt(lambda check=check: check(rank))
    return results


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    chosen = {name: CHECKS[name] for name in selected(request, CHECKS, "name")}
    return run_ranks(2, run_checks, chosen, timeout=400)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text
