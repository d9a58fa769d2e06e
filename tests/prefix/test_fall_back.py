"""Scripts that local steps cannot serve under ``consensus-opt run``.

The job falls back on quantized gradients, or raises on all ranks if these have parted already.
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from pytorch_optimizer import ScheduleFreeAdamW
from torch import Tensor
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import NotFiniteError
from tests.prefix import RUN, auto_applications
from tests.prefix.test_launchers import BIN, lines_of, output_of
from tests.prefix.test_local_steps import (
    adam,
    are_equal,
    batch,
    hidden,
    loss_of,
    own_weights,
    read,
    saying,
    train,
)
from tests.prefix.test_rule import STEPS, after_steps, has_local_steps, network, restart, run_checks
from tests.support.harness import run_ranks
from tests.support.launchers import Checks
from tests.support.shared_jobs import selected

CHECKS = Checks()
MODULE = "tests.prefix.fall_back_applications"
FALLS_BACK = "falls back on quantized gradients"


@contextmanager
def falling_back(ddp: DDP, reason: str) -> Iterator[None]:
    with saying(FALLS_BACK, reason):
        yield
    assert torch.equal(own_weights(ddp), read(ddp))
    assert are_equal(read(ddp))


def assert_averages_gradients(ddp: DDP) -> None:
    assert all(are_equal(each.grad) for each in ddp.parameters() if each.requires_grad)


# ---------------------------------------------------------------------- before any local step


@CHECKS.add
def a_sharded_optimizer_state(rank: int) -> None:
    ddp = DDP(network())
    sharded = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.SGD, lr=0.1)
    with falling_back(ddp, "ZeroRedundancyOptimizer shards its state"):
        train(ddp, sharded, steps=range(3))
    assert_averages_gradients(ddp)


@CHECKS.add
def owners_that_broadcast_their_parameters(rank: int) -> None:
    ddp = DDP(network())
    parameters = list(ddp.parameters())
    optimizer = torch.optim.AdamW(parameters[rank::2])
    with falling_back(ddp, "holds other parameters"):
        for step in range(3):
            train(ddp, optimizer, steps=range(step, step + 1))
            for index, each in enumerate(parameters):
                dist.broadcast(each.data, index % 2)
    assert_averages_gradients(ddp)


@CHECKS.add
def an_update_without_any_optimizer(rank: int) -> None:
    ddp = DDP(network())
    with falling_back(ddp, "parameters that no optimizer holds"):
        for step in range(6):
            train(ddp, steps=range(step, step + 1))
            for each in ddp.parameters():
                each.data.sub_(each.grad, alpha=0.1)


# ---------------------------------------------------------------------- during local steps


@CHECKS.add
def a_join_at_the_start_or_in_the_middle(rank: int) -> None:
    for steps in 0, 6:
        restart()
        ddp, optimizer = after_steps(steps)
        with falling_back(ddp, "in DDP's join()"), ddp.join():
            train(ddp, optimizer, steps=range(3 + 3 * rank))


class Communicating(torch.optim.SGD):
    def step(self) -> None:
        super().step()
        dist.all_reduce(torch.ones(1))


@CHECKS.add
def an_update_that_communicates_takes_the_other_optimizer_along(rank: int) -> None:
    ddp = DDP(network())
    optimizers = adam(ddp.module[:2]), Communicating(ddp.module[2:].parameters(), lr=0.1)
    with falling_back(ddp, "update communicates"):
        train(ddp, *optimizers, steps=range(4))
    assert_averages_gradients(ddp)


@CHECKS.add
def a_schedule_free_optimizer_also_under_gossip(rank: int) -> None:
    for method in "local_sgd(4)", "gossip_sgd('ring')":
        restart(method)
        ddp = DDP(network())
        optimizer = ScheduleFreeAdamW(ddp.parameters(), lr=0.01)
        optimizer.train()
        with falling_back(ddp, "the optimizer's eval() writes weights"):
            train(ddp, optimizer, steps=range(4))
            optimizer.eval()


@CHECKS.add
def passes_in_evaluation_mode(rank: int) -> None:
    ddp = DDP(network()).eval()
    with falling_back(ddp, "no call of a module in training mode"):
        train(ddp, adam(ddp), steps=range(6))
    assert_averages_gradients(ddp)


@CHECKS.add
def frozen_weights_that_the_ranks_change_differently(rank: int) -> None:
    model = network()
    frozen = model[0].requires_grad_(False).weight
    ddp = DDP(model)
    train(ddp, optimizer := adam(ddp), steps=range(6))
    mean = frozen + 0.15
    frozen.data += 0.1 * (1 + rank)
    with falling_back(ddp, "as ReLoRA does"):
        train(ddp, optimizer, steps=range(6, STEPS - 1))
    torch.testing.assert_close(frozen.data, mean)


@CHECKS.add
def streaming_over_a_graph_with_sorted_data(rank: int) -> None:
    restart("controlled_streaming(topology='ring')")
    ddp = DDP(auto_applications.network())
    step = auto_applications.stepping(torch.optim.AdamW(ddp.parameters()))
    with falling_back(ddp, "the workers' data differ"):
        for number in range(14):
            step(auto_applications.loss_of(ddp, rank, number, classes_of=rank))


@CHECKS.add
def hooks_go_on_after_a_fall_back_and_a_resumed_job_keeps_it(rank: int) -> None:
    ddp, optimizer = after_steps(0)
    calls = []
    optimizer.register_step_post_hook(lambda *_: calls.append(are_equal(read(ddp))))
    train(ddp, optimizer, steps=range(2))
    with falling_back(ddp, "in training mode"):
        train(ddp.eval(), optimizer, steps=range(2, 9))
    assert calls == [True] * 9
    saved = copy.deepcopy(optimizer.state_dict())
    restart()
    ddp, optimizer = after_steps(0)
    optimizer.load_state_dict(saved)
    with falling_back(ddp, "before its checkpoint"):
        train(ddp, optimizer, steps=range(3))
    assert_averages_gradients(ddp)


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
    assert has_local_steps()
    assert hidden(optimizer).workers.has_rounds


# ---------------------------------------------------------------------- refusals


type Habit = Callable[[DDP, int], Any]


def ignore(ddp: DDP, step: int) -> None:
    """A script has no habit here."""


def run(before_step: Habit = ignore, after_step: Habit = ignore) -> None:
    """Train for a script that leaves out a step if its first function returns False."""
    ddp, optimizer = after_steps(0)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(ddp, step).backward()
        if before_step(ddp, step) is not False:
            optimizer.step()
        after_step(ddp, step)


@CHECKS.add
def only_steps_that_some_ranks_skip_are_refused(rank: int) -> None:
    run(lambda _, step: step % 5 != 3)
    with pytest.raises(ValueError, match=r"after step 8, .*left out steps.*--method auto"):
        run(lambda _, step: (rank, step) != (1, 5))


@CHECKS.add
def masks_from_gradients_and_layers_trained_by_hand_are_refused(rank: int) -> None:
    def prune(ddp: DDP, step: int) -> None:
        weight = ddp.module[0].weight
        weight.data[weight.grad.abs() < weight.grad.abs().quantile(0.1)] = 0

    refusal = r"keeps changing the weights differently.*--method auto"
    with pytest.raises(ValueError, match=refusal):
        run(after_step=prune)

    ddp = DDP(network())
    optimizer = adam(ddp.module[:2])

    def train_by_hand() -> None:
        for step in range(STEPS):
            train(ddp, optimizer, steps=range(step, step + 1))
            for each in ddp.module[3].parameters():
                each.data.sub_(each.grad, alpha=0.1)

    with pytest.raises(ValueError, match=refusal):
        train_by_hand()


@CHECKS.add
def one_write_that_differs_is_averaged_away(rank: int) -> None:
    def write(ddp: DDP, step: int) -> None:
        ddp.module[0].bias.data += 0.01 * rank * (step == 3)
        assert are_equal(read(ddp)) == (not 3 <= step < 7)

    run(after_step=write)


@CHECKS.add
def a_nan_on_one_worker_raises_on_all_and_spares_the_common_model(rank: int) -> None:
    ddp, optimizer = after_steps(5)
    ddp.module[0].weight.grad *= torch.nan if rank else 1
    optimizer.step()
    with pytest.raises(NotFiniteError):
        train(ddp, optimizer, steps=range(2))
    assert read(ddp).isfinite().all()
    assert are_equal(read(ddp))


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    chosen = {name: CHECKS[name] for name in selected(request, CHECKS, "name")}
    return run_ranks(2, run_checks, chosen, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


@pytest.mark.deepspeed
def test_deepspeed(tmp_path: Path) -> None:
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2, "-m", MODULE
    said = lines_of(output_of(*RUN, "--method=local_sgd(2)", *launcher, "deepspeed", tmp_path))
    assert said["frozen"].count("as ReLoRA does") == 1
    assert "controlled_streaming selects low_rank_gradients" in said["offload"]
    assert FALLS_BACK not in said["offload"]
