"""What a script for DDP may rely on under ``consensus-opt run --method``.

``tests/differential/habits`` combines such habits under all engines.
"""

import io
from contextlib import redirect_stderr
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector

from consensus_opt.prefix import notices, patches
from consensus_opt.prefix.guarantees.passes import Passes
from consensus_opt.prefix.options import Options
from consensus_opt.rounds.monitoring import run_log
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
    def restart(cls, method: str = "", steps: int = STEPS) -> None:
        cls.job.configure(Options.parse(options(method or cls.method, steps)))
        cls.job.script.passes = Passes()
        cls.job._logs = notices.Logs()
        notices._TOPICS.clear()


def own_weights(model: nn.Module) -> Tensor:
    with Prefix.job.script.own_weights():
        return parameters_to_vector(model.parameters()).detach().clone()


@torch.no_grad()
def outputs_of(model: nn.Module) -> Tensor:
    outputs = model.eval()(INPUTS)
    model.train()
    return outputs


def after_steps(steps: int) -> tuple[DDP, Any]:
    ddp = DDP(network())
    train(ddp, optimizer := adam(ddp), steps=range(steps))
    return ddp, optimizer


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
    """From step 6 on it updates a layer by hand; the second has the shape of a trained bias."""
    for by_hand, other in (3, 1), (1, 3):
        Prefix.restart()
        ddp = DDP(network())
        optimizer = adam(nn.ModuleList([ddp.module[0], ddp.module[other]]))
        with saying("falls back on quantized gradients", "parameters that no optimizer holds"):
            for step in range(STEPS):
                train(ddp, optimizer, steps=range(step, step + 1))
                for each in ddp.module[by_hand].parameters() if step >= 6 else ():
                    each.data.sub_(each.grad, alpha=0.1)
        assert are_equal(own_weights(ddp))


@CHECKS.add
def a_layer_that_trains_by_hand_is_repaired_after_a_fall_back_for_another_reason(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp.module[:2])
    with saying("falls back on quantized gradients", "writes other values to the weights"):
        for step in range(STEPS):
            train(ddp, optimizer, steps=range(step, step + 1))
            for each in ddp.module[3].parameters() if step >= 8 else ():
                each.data.sub_(each.grad, alpha=0.1)
            if step == 6:
                ddp.module[0].bias.data.add_(0.01 * rank)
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
    run_log.summarize_all()  # those of the earlier checks
    Prefix.restart(steps=2)
    with redirect_stderr(io.StringIO()) as printed:
        for _ in closing_groups(range(20)):
            after_steps(2)
        run_log.summarize_all()
    assert len(printed.getvalue().splitlines()) <= 3 * 8, printed.getvalue()
    assert printed.getvalue().count("Training with 20 optimizers ended") == (rank == 0)
    assert printed.getvalue().count("Time: 40 steps") == (rank == 0)


def with_the_prefix(rank: int, method: str, names: list[str], checks: Checks = CHECKS) -> Any:
    Prefix.job = patches.start(options(method))
    Prefix.method = method
    results = {}
    for name in names:
        Prefix.restart()
        notices.say.cache_clear()
        results[name] = attempt(lambda name=name: checks[name](rank))
    return results


@pytest.fixture(scope="module", params=METHODS)
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    names = selected(request, CHECKS, "name")
    return run_ranks(2, with_the_prefix, request.param, names, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text
