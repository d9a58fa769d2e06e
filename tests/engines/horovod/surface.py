"""Tests of Horovod's public names: the same script with and without us, and replaced weights."""

import copy
from typing import Any

import torch
from torch.testing import assert_close

from consensus_opt import (
    controlled_streaming,
    diloco,
    easgd,
    gossip_sgd,
    local_sgd,
    slowmo,
    streaming,
)
from tests.engines import replicas
from tests.engines.horovod.rank import (
    FOUR_OVER_MPI,
    MEAN,
    TIMEOUT,
    TWO,
    bare,
    by_hand,
    hvd,
    on_ranks,
    process_set,
    sgd,
    usual,
    wrap,
)
from tests.support import streamed
from tests.support.problems import flat, loss_of, mlp, same, train

WITH_STATE = (
    diloco(2),
    slowmo(2),
    easgd(2),
    streaming(),
    controlled_streaming(share=0.25),
    local_sgd(2, overlap=True),
    local_sgd(3, delay=2),
    gossip_sgd("ring", compress="int8"),
)


def script(engine: Any, **ours: Any) -> tuple[torch.Tensor, dict[str, Any]]:
    """Accumulate, schedule, commit and roll back; return weights, and all that is counted."""
    model = mlp(seed=engine.rank())
    optimizer = engine.DistributedOptimizer(
        sgd(model, momentum=0.0), model.named_parameters(), backward_passes_per_step=2, **ours
    )
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    engine.broadcast_parameters(model.state_dict(), root_rank=0)
    engine.broadcast_optimizer_state(optimizer, root_rank=0, model=model)
    state = engine.elastic.TorchState(model, optimizer, batch=0)
    events = {1: state.commit, 3: state.restore, 4: state.sync}
    events[2] = lambda: optimizer.set_backward_passes_per_step(3)
    for step in range(7):
        optimizer.zero_grad()
        for _ in range(optimizer.backward_passes_per_step):
            loss_of(model, engine.rank(), state.batch).backward()
            state.batch += 1
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            optimizer.step()
        scheduler.step()
        events.get(step, lambda: None)()
    names = ("op", "gradient_predivide_factor", "sparse_as_dense", "process_set")
    counted = {name: getattr(optimizer, name) for name in names}
    return flat(model), counted | {"batch": state.batch, "lr": scheduler.get_last_lr()}


@on_ranks()
def test_a_script_gives_what_it_gives_under_bare_horovod() -> None:
    theirs, ours = script(bare), script(hvd, method=MEAN, timeout=TIMEOUT)
    assert_close(ours[0], theirs[0], rtol=1e-5, atol=1e-6)
    assert ours[1] == theirs[1]


@on_ranks()
def test_named_parameters_match_parameters_in_any_order() -> None:
    model = mlp()
    inner = torch.optim.SGD([*model.parameters()][:: (-1) ** hvd.rank()], lr=0.1, momentum=0.9)
    optimizer = wrap(inner, local_sgd(2), named_parameters=model.named_parameters())
    train(model, optimizer, range(3), hvd.rank())
    model, optimizer = copy.deepcopy((model, optimizer))
    train(model, optimizer, range(3, 6), hvd.rank())
    assert_close(flat(model), by_hand(usual))


@on_ranks()
def test_ranks_outside_the_process_set_train_alone() -> None:
    (model, inner), (alone, plain) = usual(), usual()
    train(model, wrap(inner, process_set=process_set(0)), range(2), hvd.rank())
    train(alone, plain, range(2), hvd.rank())
    assert same(flat(model), flat(alone))


def trained(method: Any) -> tuple[torch.nn.Module, hvd.DistributedOptimizer]:
    model = mlp()
    optimizer = wrap(sgd(model, momentum=0.0), method)
    train(model, optimizer, range(3), hvd.rank())
    return model, optimizer


@on_ranks()
def test_weights_that_are_loaded_alone_stay_without_gradients() -> None:
    for method in WITH_STATE:
        model, optimizer = trained(method)
        if hvd.rank() == 1:
            model.load_state_dict(mlp(seed=7).state_dict())
        hvd.broadcast_parameters(model.state_dict(), 1)
        state = hvd.elastic.TorchState(model)
        for _ in ("broadcast", "restored"):
            optimizer.zero_grad()
            for _ in range(4):
                optimizer.step()
            assert_close(flat(model), flat(mlp(seed=7)), msg=f"{method}: {{}}".format)
            train(model, optimizer, range(2), hvd.rank())
            state.restore()


@on_ranks()
def test_the_methods_state_stays_unless_weights_are_loaded_alone() -> None:
    ends = []
    for way in ("undisturbed", "broadcast", "model first", "optimizer first"):
        model, optimizer = trained(diloco(3))
        with optimizer.averaged():
            pass
        if way.endswith("first"):
            name = "optimizer" if way == "model first" else "other"
            state = hvd.elastic.TorchState(model, **{name: optimizer})
            train(model, optimizer, range(4), hvd.rank())
            optimizer.eval()
            state.restore()
            state.sync()
        if way != "undisturbed":
            hvd.broadcast_parameters(list(model.state_dict().items()), 0)
        train(model, optimizer, range(3, 6), hvd.rank())
        ends.append(flat(model))
    assert all(same(end, ends[0]) for end in ends)


@on_ranks()
def test_training_goes_on_from_a_mean_model_that_was_committed() -> None:
    for method in WITH_STATE:
        model, optimizer = trained(method)
        for call, clock in ("restore", 6), ("sync", 9):
            state = hvd.elastic.TorchState(model, optimizer)
            optimizer.eval()
            mean = flat(model)
            state.commit()
            getattr(state, call)()
            optimizer.train()
            assert same(flat(model), mean), (method, call)
            train(model, optimizer, range(clock - 3, clock), hvd.rank())
            assert optimizer.clock == clock
        optimizer.synchronize_models()


@on_ranks()
def test_streaming_translates_adamw_and_resumes() -> None:
    streamed.assert_linear(hvd.allgather_object(streamed.whole_and_resumed(wrap, hvd.rank())))


@on_ranks(TWO, FOUR_OVER_MPI)
def test_one_bit_is_bitwise_as_simulated() -> None:
    cases = ("waiting", "ring") if hvd.size() == 2 else ("in the background",)
    replicas.resumes_as_simulated(wrap, hvd.rank(), hvd.size(), *cases)


def joined(method: Any, batches: int, join: Any) -> tuple[torch.Tensor, int]:
    """Two epochs, with an all-reduce of the script's own after each step."""
    model, inner = usual()
    optimizer = wrap(inner, method)
    for _ in range(2):
        for step in range(batches):
            train(model, optimizer, [step], hvd.rank())
            hvd.allreduce(torch.ones(1), name="metric")
        join()
    optimizer.synchronize_models()
    return flat(model), optimizer.clock


@on_ranks(TWO, FOUR_OVER_MPI)
def test_ranks_in_hvd_join_answer_rounds() -> None:
    # The last rank trains on alone: a gather of its own would then write over Horovod's heap.
    batches = 3 if hvd.rank() == hvd.size() - 1 else min(hvd.rank(), 1) + 1
    is_pair = hvd.size() == 2
    method = local_sgd(4) if is_pair else gossip_sgd("ring")
    model, inner = usual()
    optimizer = wrap(inner, method)
    for _ in range(2):
        with optimizer.join():
            train(model, optimizer, range(batches), hvd.rank())
    optimizer.synchronize_models()
    assert_close(joined(method, batches, bare.join), (flat(model), 6))
    background = streaming(), local_sgd(2, delay=1, compress="int8"), controlled_streaming()
    for method in background if is_pair else [controlled_streaming(share=0.25)]:
        assert_close(joined(method, 2, hvd.join), joined(method, 2, lambda: None))
        assert joined(method, batches, hvd.join)[1] == 6
