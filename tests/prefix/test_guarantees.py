"""What a script for DDP may rely on under ``consensus-opt run --method``.

``tests/differential/habits`` combines such habits under all engines.
"""

from __future__ import annotations

import copy
import io
import math
from collections.abc import Callable
from contextlib import nullcontext, redirect_stderr
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector

from consensus_opt._prefix import notices, patches
from consensus_opt._prefix.guarantees.passes import Passes
from consensus_opt._prefix.options import Options
from consensus_opt.backends import memory
from tests.prefix.test_local_steps import (
    adam,
    are_equal,
    batch,
    hidden,
    loss_of,
    network,
    of_ranks,
    options,
    saying,
    state_of,
    train,
)
from tests.support.engines import closing_groups
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, attempt
from tests.support.shared_jobs import selected

CHECKS = Checks()
STEPS = 24
METHODS = ["controlled_streaming", "dppf(4, lam=0.01)"]
INPUTS = torch.randn(20, 16, generator=torch.Generator().manual_seed(1))


class Prefix:
    """The prefix of this process, which each check gives the options of a new job."""

    job: Any
    method: str

    @classmethod
    def restart(cls, method: str = "", steps: int = STEPS, more: str = "") -> None:
        cls.job.configure(Options.parse(options(method or cls.method, steps) + more))
        cls.job.script.passes = Passes()
        cls.job._logs = notices.Logs()
        notices._TOPICS.clear()


def own_weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().clone()


@torch.no_grad()
def outputs_of(model: nn.Module) -> Tensor:
    outputs = model.eval()(INPUTS)
    model.train()
    return outputs


def trained(between: Callable[[DDP, int], Any], more: str = "") -> Tensor:
    """Return the weights just before the last step, of a script that does this after each step."""
    Prefix.restart(more=more)
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS - 1):
        train(ddp, optimizer, steps=range(step, step + 1))
        between(ddp, step)
    ddp(batch(0))
    return own_weights(ddp)


def after_steps(steps: int) -> tuple[DDP, Any]:
    ddp = DDP(network())
    train(ddp, optimizer := adam(ddp), steps=range(steps))
    return ddp, optimizer


# ---------------------------------------------------------------------- the common model


@CHECKS.add
def after_each_step_all_ranks_evaluate_and_save_one_model(rank: int) -> None:
    def look(ddp: DDP, step: int) -> None:
        assert step == 0 or not are_equal(own_weights(ddp))
        evaluated = outputs_of(ddp)
        assert are_equal(evaluated)
        torch.save(ddp.module.state_dict(), file := io.BytesIO())
        (twin := network()).load_state_dict(torch.load(io.BytesIO(file.getvalue())))
        assert torch.equal(outputs_of(twin), evaluated)
        assert torch.equal(outputs_of(copy.deepcopy(ddp.module)), evaluated)

    assert torch.equal(trained(look), trained(lambda *_: None, ",common-model=no"))


@CHECKS.add
def one_flag_gives_each_rank_its_own_model(rank: int) -> None:
    Prefix.restart(more=",common-model=no")
    with saying("is worker 0's model"):
        ddp, _ = after_steps(6)
    assert not are_equal(outputs_of(ddp))


@CHECKS.add
def no_habit_of_looking_changes_the_training(rank: int) -> None:
    @torch.no_grad()
    def teacher(ddp: DDP, step: int) -> None:
        """Its outputs change the weights, so they have to come from the worker's own."""
        ddp.module[3].bias.add_(ddp.eval()(batch(step)).mean(0), alpha=0.01)
        ddp.train()

    def forgets_training_mode(ddp: DDP, step: int) -> None:
        if step % 6 == 5:
            with torch.no_grad():
                ddp.eval()(INPUTS)

    def reloads_its_own_copy(ddp: DDP, step: int) -> None:
        if step % 6 == 5:
            ddp.load_state_dict(copy.deepcopy(ddp.state_dict()))

    def rank_0_looks_alone(ddp: DDP, step: int) -> None:
        if rank == 0 and step % 5 == 3:
            outputs_of(ddp.module)
            torch.jit.script(copy.deepcopy(ddp.module))

    for habit in teacher, forgets_training_mode, rank_0_looks_alone:
        assert torch.equal(trained(habit), trained(habit, ",common-model=no")), habit
    assert torch.equal(trained(reloads_its_own_copy), trained(lambda *_: None))


@CHECKS.add
def what_a_script_writes_is_evaluated_saved_and_trained(rank: int) -> None:
    for looks_first in False, True:
        ddp, optimizer = after_steps(10)
        if looks_first:
            outputs_of(ddp)
        ddp.module[3].weight.data.fill_(0.5)
        assert (ddp.module.state_dict()["3.weight"] == 0.5).all()
        for step in range(10, 16):
            train(ddp, optimizer, steps=range(step, step + 1))
            saved = ddp.module.state_dict()
            assert (saved["3.weight"] - 0.5).abs().max() < 0.15
            assert are_equal(saved["0.weight"])


@CHECKS.add
def a_moving_average_may_take_the_place_of_the_weights(rank: int) -> None:
    def swap(ddp: DDP, step: int) -> None:
        if step % 6 == 5:
            kept = [each.detach().clone() for each in ddp.parameters()]
            for each in ddp.parameters():
                each.data.fill_(0.25)
            assert all((ddp.state_dict()[name] == 0.25).all() for name, _ in ddp.named_parameters())
            for each, values in zip(ddp.parameters(), kept, strict=True):
                each.data.copy_(values)

    assert torch.equal(trained(swap), trained(lambda *_: None))


@CHECKS.add
def a_mask_or_clamp_in_each_step_holds_in_the_common_model(rank: int) -> None:
    def constrain(ddp: DDP, step: int) -> None:
        ddp.module[0].weight.data[:, ::2] = 0
        ddp.module[3].weight.data.clamp_(-0.05, 0.05)
        if step > 12:
            saved = ddp.module.state_dict()
            assert not saved["0.weight"][:, ::2].any()
            assert saved["3.weight"].abs().max() == 0.05
            assert are_equal(state_of(ddp))

    trained(constrain)


@CHECKS.add
def weights_that_each_step_normalizes_are_common(rank: int) -> None:
    @torch.no_grad()
    def normalize(ddp: DDP, step: int) -> None:
        ddp.module[3].weight.copy_(nn.functional.normalize(ddp.module[3].weight))
        assert step < 12 or are_equal(outputs_of(ddp))

    trained(normalize)


@CHECKS.add
def a_new_write_after_routine_ones_is_saved(rank: int) -> None:
    for access in Tensor.detach, lambda weight: weight.data:
        Prefix.restart()
        ddp = DDP(network())
        optimizer = adam(ddp)
        weight = ddp.module[0].weight
        for step in range(12):
            train(ddp, optimizer, steps=range(step, step + 1))
            access(weight).clamp_(-0.2, 0.2)
        access(weight).copy_(0.2 * weight.detach().sign())
        assert len(ddp.module.state_dict()["0.weight"].unique()) == 2


@CHECKS.add
def the_log_says_if_writes_leave_no_common_model(rank: int) -> None:
    def decay(ddp: DDP, step: int) -> None:
        for each in ddp.parameters():
            each.data.mul_(0.999)
        if step == 10:
            outputs_of(ddp)

    with saying("each rank evaluates and saves its own values"):
        trained(decay)


@torch.no_grad()
def small_outputs_of(model: nn.Module, batches: int = 2) -> Tensor:
    """Evaluate with the batch size of the training."""
    model.eval()
    outputs = [model(INPUTS[:8]) for _ in range(batches)]
    model.train()
    return torch.stack(outputs)


@CHECKS.add
def an_evaluation_is_told_from_pseudo_labels(rank: int) -> None:
    for zeroes_first in True, False:
        Prefix.restart()
        ddp = DDP(network())
        optimizer = adam(ddp)
        for step in range(14):
            if zeroes_first:
                optimizer.zero_grad()
            small_outputs_of(ddp, batches=1)
            train(ddp, optimizer, steps=range(step, step + 1))
        with nullcontext() if zeroes_first else saying("a larger batch for evaluations"):
            first, second = small_outputs_of(ddp)
        assert are_equal(first) == zeroes_first
        assert are_equal(second)


@CHECKS.add
def an_evaluation_may_follow_a_dropped_loss_or_have_gradients(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    for epoch in range(3):
        train(ddp, optimizer, steps=range(6 * epoch, 6 * epoch + 6))
        if epoch == 2:
            loss_of(ddp.module, 0)
            assert are_equal(small_outputs_of(ddp.module))
        else:
            assert are_equal(outputs_of(ddp.module))
            with_gradients = ddp.module.eval()(INPUTS).detach()
            ddp.train()
            assert are_equal(with_gradients) or epoch == 0  # it might have gone on to train


@CHECKS.add
def a_compiled_model_has_the_common_model(rank: int) -> None:
    ddp = DDP(torch.compile(network(), backend="eager", fullgraph=True))
    optimizer = adam(ddp)
    for model in ddp, torch.compile(ddp, backend="eager"):
        train(model, optimizer, steps=range(6))
        assert not are_equal(own_weights(ddp))
        assert are_equal(outputs_of(model))


@CHECKS.add
def a_compiled_function_of_the_model_is_compiled_once(rank: int) -> None:
    ddp, optimizer = after_steps(2)
    graphs = []
    function = torch.compile(
        lambda inputs: ddp.module(inputs), backend=lambda graph, _: graphs.append(graph) or graph
    )
    for step in range(2, 8):
        train(ddp, optimizer, steps=range(step, step + 1))
        function(INPUTS)
    assert len(graphs) == 1


class CallsItself(nn.Module):
    """It conditions on two outputs of its own, as a diffusion model may, and refuses NaN."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = network()

    def forward(self, inputs: Tensor, is_inner: bool = False) -> Tensor:
        if inputs.isnan().any():
            raise ValueError("a bad batch")
        if self.training and not is_inner:
            with torch.no_grad():
                self(inputs, is_inner=True)
                self.layers(INPUTS)
                self.weights_in_pass = own_weights(self)
        return self.layers(inputs)


@CHECKS.add
def a_model_may_call_itself_or_raise(rank: int) -> None:
    ddp = DDP(model := CallsItself())
    train(ddp, adam(ddp), steps=range(6))
    model(batch(6))
    assert not are_equal(model.weights_in_pass)
    model.register_forward_hook(lambda *_: None, always_call=True)
    with pytest.raises(ValueError, match="a bad batch"):
        model(batch(7) * torch.nan)
    assert are_equal(outputs_of(model))
    assert len(model._forward_hooks) == 1


@CHECKS.add
def a_model_in_torchscript_has_the_common_model(rank: int) -> None:
    ddp = DDP(torch.jit.script(network()))
    train(ddp, adam(ddp), steps=range(6))
    assert not are_equal(own_weights(ddp))
    assert are_equal(outputs_of(ddp.module))


@CHECKS.add
def without_the_memory_there_is_no_common_model(rank: int) -> None:
    with saying("Their common model takes up to"):
        after_steps(1)
    with (
        mock.patch.object(memory, "free_bytes", return_value=0 if rank else math.inf),
        saying("on each rank, which rank 1 cannot spare", "is worker 0's model"),
    ):
        ddp, _ = after_steps(6)
    assert not are_equal(outputs_of(ddp))


@CHECKS.add
def gossip_says_once_that_it_has_no_common_model(rank: int) -> None:
    Prefix.restart('consensus_control("ring")')
    with saying("Gossip has no common model"):
        ddp, _ = after_steps(6)
        outputs_of(ddp)


# ---------------------------------------------------------------------- bad steps


@CHECKS.add
def a_healthy_step_waits_for_no_report(rank: int) -> None:
    """Rank 1 takes steps 6 and 7 only after rank 0 has, which lie between two rounds."""
    Prefix.restart("local_sgd(4)")
    store = dist.distributed_c10d._get_default_store()
    ddp, optimizer = after_steps(5)
    if rank == 1:
        store.wait(["is ahead"])
    train(ddp, optimizer, steps=range(5, 7))
    store.set("is ahead", "")
    train(ddp, optimizer, steps=range(7, STEPS))


@CHECKS.add
def a_bad_input_never_reaches_the_model_even_without_a_guard(rank: int) -> None:
    for bad_step in 5, STEPS - 2, STEPS - 1:
        ddp = DDP(network())
        optimizer = adam(ddp)
        for step in range(STEPS):
            optimizer.zero_grad()
            inputs = batch(step) * (torch.inf if (rank, step) == (1, bad_step) else 1)
            ddp(inputs).square().mean().backward()
            nn.utils.clip_grad_norm_(ddp.parameters(), 1.0)
            optimizer.step()
            assert state_of(ddp).isfinite().all(), (bad_step, step)
        assert are_equal(state_of(ddp))
        assert are_equal(own_weights(ddp))


@CHECKS.add
def a_script_that_skips_reaches_its_last_step_whatever_it_counts(rank: int) -> None:
    for counts_batches in True, False:
        ddp = DDP(network())
        optimizer = adam(ddp)
        batches = updates = 0
        while (batches if counts_batches else updates) < STEPS:
            optimizer.zero_grad()
            factor = torch.nan if (rank, batches) == (1, 6) else 1.0
            (factor * loss_of(ddp, batches)).backward()
            batches += 1
            if nn.utils.clip_grad_norm_(ddp.parameters(), 1.0).isfinite():
                optimizer.step()
                updates += 1
        assert batches == updates + 1
        assert are_equal(own_weights(ddp))


@CHECKS.add
def late_in_training_all_ranks_skip_within_a_few_steps(rank: int) -> None:
    """By then a report leaves only in every fourth step."""
    Prefix.restart(steps=120)
    ddp, optimizer = after_steps(70)
    skipped = []
    for step in range(70, 110):
        optimizer.zero_grad()
        factor = torch.nan if rank == 1 and step % 11 == 5 else 1.0
        (factor * loss_of(ddp, step)).backward()
        if nn.utils.clip_grad_norm_(ddp.parameters(), 1.0).isfinite():
            optimizer.step()
        else:
            skipped.append(step)
    assert are_equal(torch.tensor(skipped))
    for bad, skip in zip((71, 82, 93), skipped, strict=False):
        assert bad < skip <= bad + 8
    assert len(skipped) >= 3


# ---------------------------------------------------------------------- the fallback


@CHECKS.add
def a_sharded_optimizer_state_gets_quantized_gradients(rank: int) -> None:
    ddp = DDP(network())
    sharded = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.SGD, lr=0.1)
    with saying("falls back on quantized gradients", "ZeroRedundancyOptimizer shards its state"):
        train(ddp, sharded, steps=range(3))
    assert are_equal(ddp.module[0].weight.grad)


@CHECKS.add
def a_join_in_the_middle_of_training_gets_quantized_gradients(rank: int) -> None:
    ddp, optimizer = after_steps(6)
    with saying("falls back on quantized gradients", "in DDP's join()"), ddp.join():
        train(ddp, optimizer, steps=range(6, 9 + 3 * rank))
    assert are_equal(own_weights(ddp))


@CHECKS.add
def parameters_that_train_beside_the_optimizer_get_quantized_gradients(rank: int) -> None:
    """The script updates its last layer by hand, and only from step 6 on."""
    ddp = DDP(network())
    optimizer = adam(ddp.module[:2])
    with saying("falls back on quantized gradients", "parameters that no optimizer holds"):
        for step in range(STEPS):
            train(ddp, optimizer, steps=range(step, step + 1))
            for each in ddp.module[3].parameters() if step >= 6 else ():
                each.data.sub_(each.grad, alpha=0.1)
    assert are_equal(own_weights(ddp))


@CHECKS.add
def owners_that_broadcast_after_the_step_get_quantized_gradients(rank: int) -> None:
    reasons = {True: "holds other parameters", False: "update communicates"}
    for holds_own_share, reason in reasons.items():
        Prefix.restart()
        ddp = DDP(network())
        parameters = list(ddp.parameters())
        optimizer = torch.optim.AdamW(parameters[rank::2] if holds_own_share else parameters)
        with saying("falls back on quantized gradients", reason):
            for step in range(12):
                ddp.zero_grad()
                loss_of(ddp, step).backward()
                were_averaged = are_equal(parameters[0].grad)
                for each in parameters[1 - rank :: 2]:
                    each.grad = None
                optimizer.step()
                for index, each in enumerate(parameters):
                    dist.broadcast(each.data, index % 2)
        assert were_averaged
        assert are_equal(own_weights(ddp))


@CHECKS.add
def no_other_habit_changes_the_method(rank: int) -> None:
    """It has a layer that nothing trains, and logs through collective calls around its update."""
    ddp = DDP(network())
    optimizer = adam(ddp.module[2:])
    optimizer.register_step_post_hook(lambda *_: dist.barrier())

    def closure(step: int) -> Tensor:
        ddp.zero_grad()
        (loss := loss_of(ddp, step)).backward()
        dist.all_reduce(loss.detach())
        return loss

    for step in range(STEPS):
        optimizer.step(lambda step=step: closure(step))
        dist.broadcast(batch(step), 0)
        if step % 4 == 3:
            dist.broadcast(ddp.module[3].bias.data, 0)
    assert Prefix.job.options.has_local_steps
    assert hidden(optimizer).workers.has_rounds


# ---------------------------------------------------------------------- buffers


def with_buffers(**settings: Any) -> tuple[DDP, Any]:
    model = network()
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
            ddp.module.codes.data[-1] = 7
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


# ---------------------------------------------------------------------- the log


@CHECKS.add
def twenty_optimizers_print_few_lines(rank: int) -> None:
    Prefix.restart(steps=2)
    with redirect_stderr(io.StringIO()) as printed:
        for _ in closing_groups(range(20)):
            after_steps(2)
        Prefix.job._logs._finish()
    assert len(printed.getvalue().splitlines()) <= 12 + 4, printed.getvalue()
    assert ("leaves out 17 of the script's optimizers" in printed.getvalue()) == (rank == 0)


def with_the_prefix(rank: int, method: str, names: list[str]) -> Any:
    Prefix.job = patches.start(options(method))
    Prefix.method = method
    results = {}
    for name in names:
        Prefix.restart()
        notices.say.cache_clear()
        results[name] = attempt(lambda name=name: CHECKS[name](rank))
    return results


@pytest.fixture(scope="module", params=METHODS)
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    names = selected(request, CHECKS, "name")
    return run_ranks(2, with_the_prefix, request.param, names, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text
