"""The rule under ``consensus-opt run --method``, and the fall back where it cannot hold.

The training pass and the optimizer see the worker's weights. Every other read sees the common
model. A write reaches both. ``test_rule_property.py`` combines such uses at random.
"""

import copy
import io
import math
import pickle
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.jit._script import script  # public until torch 2.15
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from consensus_opt.backends import memory
from tests.prefix.test_guarantees import (
    INPUTS,
    METHODS,
    STEPS,
    Prefix,
    after_steps,
    outputs_of,
    own_weights,
    with_the_prefix,
)
from tests.prefix.test_local_steps import (
    adam,
    are_equal,
    batch,
    loss_of,
    network,
    saying,
    train,
)
from tests.support.harness import run_ranks
from tests.support.launchers import Checks
from tests.support.shared_jobs import selected

CHECKS = Checks()
FALLS_BACK = "falls back on quantized gradients"


def trained(
    between: Callable[[DDP, int], Any] = lambda *_: None, stays_local: bool = True
) -> Tensor:
    """Return the weights just before the last step, of a script that does this after each step."""
    Prefix.restart()
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS - 1):
        train(ddp, optimizer, steps=range(step, step + 1))
        between(ddp, step)
    assert Prefix.job.options.has_local_steps == stays_local
    assert are_equal(own_weights(ddp)) != stays_local
    return own_weights(ddp)


def read(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach()


# ---------------------------------------------------------------------- reads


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

    assert torch.equal(trained(look), trained())


@CHECKS.add
def each_way_to_read_a_weight_gives_the_common_model(rank: int) -> None:
    def sent(weight: Tensor) -> Tensor:
        parts = [torch.empty_like(weight) for _ in range(2)]
        dist.all_gather(parts, weight.data)
        return parts[rank]

    reads: list[Callable[[Any], Tensor]] = [
        lambda weight: weight.norm(),
        lambda weight: weight.data.T[1:].clone(),
        lambda weight: torch.from_numpy(weight.detach().numpy().copy()),
        lambda weight: torch.tensor(weight.tolist()),
        lambda weight: torch.zeros_like(weight).copy_(weight),
        lambda weight: torch.stack(torch._foreach_norm([weight, weight])),
        lambda weight: pickle.loads(pickle.dumps(weight)),
        lambda weight: pickle.loads(pickle.dumps(weight.detach())),
        copy.deepcopy,
        sent,
    ]

    def look(ddp: DDP, step: int) -> None:
        result = reads[step % len(reads)](ddp.module[0].weight)
        assert type(result) in (Tensor, nn.Parameter)
        assert are_equal(result), step

    assert torch.equal(trained(look), trained())


@CHECKS.add
def a_read_between_accumulated_batches_is_common(rank: int) -> None:
    ddp, _ = after_steps(6)
    loss_of(ddp, 6).backward()
    assert are_equal(read(ddp))
    assert not are_equal(ddp.module[0].weight.grad)
    assert not are_equal(ddp(INPUTS))


@CHECKS.add
def a_moving_average_is_one_model_even_if_rank_0_has_just_saved(rank: int) -> None:
    average = AveragedModel(network(), multi_avg_fn=get_ema_multi_avg_fn(0.9))

    def update(ddp: DDP, step: int) -> None:
        if rank == 0 and step % 7 == 6:
            ddp.state_dict()
        average.update_parameters(ddp.module)
        assert step == 0 or are_equal(outputs_of(average)), step

    assert torch.equal(trained(update), trained())


@CHECKS.add
def a_teacher_sees_the_common_model_before_or_inside_the_training_pass(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    for step in range(STEPS - 1):
        optimizer.zero_grad()
        assert are_equal(outputs_of(ddp.module))
        loss = loss_of(ddp, step)
        assert step == 0 or are_equal(outputs_of(ddp.module))
        loss.backward()
        optimizer.step()
    assert torch.equal(own_weights(ddp), trained())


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
def an_evaluation_may_take_gradients_of_its_inputs(rank: int) -> None:
    def forces(ddp: DDP, step: int) -> None:
        for _ in range(3):
            inputs = INPUTS.clone().requires_grad_()
            assert are_equal(*torch.autograd.grad(ddp.module.eval()(inputs).sum(), inputs))
        ddp.train()

    assert torch.equal(trained(forces), trained())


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
    def reloads_its_own_copy(ddp: DDP, step: int) -> None:
        if step % 6 == 5:
            ddp.load_state_dict(copy.deepcopy(ddp.state_dict()))

    def evaluates_with_gradients(ddp: DDP, step: int) -> None:
        assert are_equal(ddp.module.eval()(INPUTS))
        ddp.train()

    @torch.no_grad()
    def rank_0_exports_alone(ddp: DDP, step: int) -> None:
        if rank == 0 and step == 3:
            model = ddp.module.eval()
            exported = torch.export.export(model, (INPUTS,)).module()(INPUTS)
            assert torch.allclose(exported, outputs_of(model), atol=1e-6)
            script(copy.deepcopy(model))

    plain = trained()
    for habit in reloads_its_own_copy, evaluates_with_gradients, rank_0_exports_alone:
        assert torch.equal(trained(habit), plain), habit


@CHECKS.add
def a_use_through_which_gradients_come_back_belongs_to_the_training(rank: int) -> None:
    uses: list[Callable[[Any], Tensor]] = [
        lambda model: model.eval()(INPUTS),
        lambda model: nn.functional.linear(INPUTS, model[0].weight),
    ]
    for use in uses:
        ddp, optimizer = after_steps(4)
        for step in range(8):
            optimizer.zero_grad()
            outputs = use(ddp.module)
            assert are_equal(outputs) == (step == 0)
            (outputs * (1 + rank)).sin().sum().backward()
            optimizer.step()
        assert Prefix.job.options.has_local_steps


@CHECKS.add
def an_evaluation_may_follow_a_dropped_loss(rank: int) -> None:
    ddp, _ = after_steps(6)
    loss_of(ddp.module, 0)
    assert are_equal(outputs_of(ddp.module))


# ---------------------------------------------------------------------- writes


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
    def copies(weight: Any, values: Tensor) -> Tensor:
        kept = weight.detach().cpu().clone() * 1
        weight.data.copy_(values)
        return kept

    def assigns(weight: Any, values: Tensor) -> Tensor:
        kept, weight.data = weight.data, values
        return kept

    for exchange in copies, assigns:

        def swap(ddp: DDP, step: int, exchange: Any = exchange) -> None:
            if step % 3 == 2:
                kept = [exchange(each, torch.full_like(each, 0.25)) for each in ddp.parameters()]
                assert (ddp.state_dict()["module.0.weight"] == 0.25).all()
                for each, values in zip(ddp.parameters(), kept, strict=True):
                    exchange(each, values)

        assert torch.equal(trained(swap), trained()), exchange


def mask(weight: Any) -> None:
    weight.data[..., ::2] = 0


def assign_decayed(weight: Any) -> None:
    weight.data = weight.data.add(weight.data, alpha=-0.01)


WRITES: list[Callable[[Any], Any]] = [
    mask,
    assign_decayed,
    lambda weight: weight.data.clamp_(-0.05, 0.05),
    lambda weight: weight.sub_(0.01 * weight),
    lambda weight: weight.view(-1)[3:9].zero_(),
    lambda weight: weight.copy_(weight / weight.norm(dim=-1, keepdim=True)),
    lambda weight: torch._foreach_mul_([weight], [0.9]),
]


@CHECKS.add
def a_write_in_each_step_acts_on_the_worker_and_on_the_common_model_exactly(rank: int) -> None:
    for number, write in enumerate(WRITES):

        @torch.no_grad()
        def check(ddp: DDP, step: int, write: Any = write, number: int = number) -> None:
            weight = ddp.module[3].weight
            with Prefix.job.script.own_weights():
                write(own := weight.clone())
            write(common := ddp.state_dict()["module.3.weight"].clone())
            if step % 2:
                Prefix.job.script.hide()
                Prefix.job.script.watch()
            write(weight)
            assert torch.equal(ddp.state_dict()["module.3.weight"], common), (number, step)
            assert are_equal(common)
            with Prefix.job.script.own_weights():
                assert torch.equal(weight, own), (number, step)

        trained(check)


@CHECKS.add
def the_perturbation_of_sam_is_the_workers_own(rank: int) -> None:
    for restores in True, False:
        ddp, optimizer = after_steps(4)
        for step in range(4, 16):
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
        assert Prefix.job.options.has_local_steps


@CHECKS.add
def each_merge_before_a_restart_reads_the_mean(rank: int) -> None:
    """ReLoRA would otherwise lose what the workers have not sent yet."""
    Prefix.restart(steps=100)
    ddp = DDP(network())
    optimizer = adam(ddp)
    weight = ddp.module[3].weight
    for start in 0, 19:
        train(ddp, optimizer, steps=range(start, start + 19))
        with torch.no_grad():
            assert torch.equal(weight + 0, ddp.module.state_dict()["3.weight"])
            weight.normal_(std=0.1)


@CHECKS.add
def a_new_write_after_routine_ones_is_saved(rank: int) -> None:
    def write(ddp: DDP, step: int) -> None:
        weight = ddp.module[0].weight.data.clamp_(-0.2, 0.2)
        if step == 12:
            weight.copy_(signs := 0.2 * weight.sign())
            assert torch.equal(ddp.module.state_dict()["0.weight"], signs)

    trained(write)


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
    assert Prefix.job.options.has_local_steps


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
                self.weights_in_pass = read(self)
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
    ddp = DDP(script(network()))
    train(ddp, adam(ddp), steps=range(6))
    assert not are_equal(own_weights(ddp))
    assert are_equal(outputs_of(ddp.module))


@CHECKS.add
def gossip_says_once_that_it_has_no_common_model(rank: int) -> None:
    Prefix.restart('consensus_control("ring")')
    with saying("Gossip has no common model"):
        ddp, _ = after_steps(6)
        outputs_of(ddp)


# ---------------------------------------------------------------------- the fall back


@CHECKS.add
def writes_that_differ_between_the_ranks_get_identical_workers(rank: int) -> None:
    def prune(ddp: DDP, step: int) -> None:
        if step == 5:
            ddp.module[0].weight.data[rank] = 0

    with saying(FALLS_BACK, "other values to the weights on each rank"):
        trained(prune, stays_local=False)


@CHECKS.add
def slow_weights_that_replace_the_fast_ones_get_identical_workers(rank: int) -> None:
    slow = [each.detach() for each in network().parameters()]

    @torch.no_grad()
    def look_ahead(ddp: DDP, step: int) -> None:
        for kept, each in zip(slow, ddp.parameters(), strict=True) if step % 4 == 3 else ():
            each.copy_(kept.lerp_(each, 0.5))

    with saying(FALLS_BACK, "keeps replacing the weights"):
        trained(look_ahead, stays_local=False)
    assert are_equal(slow[0])


@CHECKS.add
def a_write_through_numpy_stays_and_gets_identical_workers(rank: int) -> None:
    ddp = DDP(network())
    view = ddp.module[0].weight.data.numpy()
    train(ddp, optimizer := adam(ddp), steps=range(6))
    view.fill(0.5)
    assert (ddp.state_dict()["module.0.weight"] == 0.5).all()
    with saying(FALLS_BACK, "writes weights past torch"):
        train(ddp, optimizer, steps=range(6, 16))


@CHECKS.add
def a_moving_average_that_parts_is_repaired(rank: int) -> None:
    ddp = DDP(network())
    optimizer = adam(ddp)
    average = AveragedModel(ddp.module, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    optimizer.register_step_pre_hook(lambda *_: average.update_parameters(ddp.module))
    with saying(FALLS_BACK, "a moving average of the weights differs"):
        train(ddp, optimizer, steps=range(16))
    assert are_equal(read(average))


@CHECKS.add
def a_compiled_training_pass_gets_identical_workers(rank: int) -> None:
    for head in nn.Identity(), nn.Linear(16, 16):
        Prefix.restart()
        ddp = DDP(network())
        optimizer = adam(ddp)
        forward = torch.compile(lambda inputs, ddp=ddp: ddp(inputs), backend="eager")
        with saying(FALLS_BACK, "inside a compiled function"):
            train(lambda_module(forward, head, ddp), optimizer, steps=range(12))
        assert are_equal(read(ddp))


def lambda_module(forward: Any, head: nn.Module, ddp: DDP) -> Any:
    """Return what ``train`` needs of a model, without being a module."""
    return mock.Mock(side_effect=lambda inputs: head(forward(inputs)), zero_grad=ddp.zero_grad)


@CHECKS.add
def without_the_memory_for_a_common_model_the_workers_stay_identical(rank: int) -> None:
    with (
        mock.patch.object(memory, "free_bytes", return_value=0 if rank else math.inf),
        saying(FALLS_BACK, "which rank 1 cannot spare"),
    ):
        ddp, _ = after_steps(6)
    assert are_equal(read(ddp))


def run_checks(rank: int, method: str, names: list[str]) -> Any:
    return with_the_prefix(rank, method, names, CHECKS)


@pytest.fixture(scope="module", params=METHODS)
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_ranks(2, run_checks, request.param, selected(request, CHECKS, "name"), timeout=540)


@pytest.mark.parametrize("name", CHECKS)
def test_on_two_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text
