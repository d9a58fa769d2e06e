"""Tests of ``quantized_gradients()`` under Horovod."""

import pickle
import tempfile
import warnings
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch

from consensus_opt import (
    RankMismatchError,
    checkpoint,
    controlled_streaming,
    quantized_gradients,
)
from consensus_opt.backends.gradients.averager import averager_of
from consensus_opt.gradient_sync.reference import Reference
from tests.engines.horovod.rank import FOUR, FOUR_OVER_MPI, hvd, on_ranks, wrap
from tests.support import quantized as checks
from tests.support.problems import embedding, flat, loss_of, same


def quantizing(model: Any, inner: Any, **options: Any) -> Any:
    return model, wrap(inner, quantized_gradients(), **options)


quantizing_in_pairs = partial(quantizing, replica_size=2)


@on_ranks(FOUR)
def test_quantized_gradients_follow_their_reference_and_resume_bitwise() -> None:
    checks.follows_the_reference(quantizing, hvd.rank(), 4, 1)
    checks.follows_the_reference(partial(quantizing, transport="horovod"), hvd.rank(), 4, 1)
    checks.follows_the_reference(quantizing_in_pairs, hvd.rank(), 2, 2)
    checks.resumes_bitwise(quantizing_in_pairs, hvd.rank())
    hvd.join()


@on_ranks(FOUR)
def test_a_negotiation_behind_the_buckets_counts_as_waiting() -> None:
    checks.counts_negotiations_as_waiting(quantizing, hvd.rank())


@on_ranks(FOUR)
def test_horovods_transport_quantizes_if_no_store_can_listen() -> None:
    with mock.patch("socket.create_server", side_effect=OSError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        checks.follows_the_reference(partial(quantizing, transport="horovod"), hvd.rank(), 4, 1)


@on_ranks(FOUR)
def test_a_node_quantizes_buckets_of_the_size_of_ddps() -> None:
    """Each bucket costs the host a millisecond, and a rank sends only its shard of one."""
    *_, optimizer = checks.start(quantizing_in_pairs)
    assert averager_of(optimizer).transport.bucket_bytes == 25 << 20


@on_ranks(FOUR)
def test_quantized_gradients_keep_the_habits_of_a_script() -> None:
    checks.keeps_habits(quantizing_in_pairs, hvd.rank(), hvd.allgather_object)


@on_ranks(FOUR)
def test_sparse_as_dense_lets_adam_train_a_sparse_embedding() -> None:
    model = embedding()
    _, optimizer = quantizing(model, torch.optim.Adam(model.parameters()), sparse_as_dense=True)
    for number in range(2):
        checks.step(model, optimizer, hvd.rank(), number)
    assert not model[0].weight.grad.is_sparse
    assert all(same(flat(model), each) for each in hvd.allgather_object(flat(model)))


@on_ranks(FOUR)
def test_sparse_as_dense_gives_the_update_a_sparse_gradient_again() -> None:
    def trained(kind: Any, sparse_as_dense: bool) -> torch.Tensor:
        model = embedding()
        _, optimizer = quantizing(model, kind(model.parameters()), sparse_as_dense=sparse_as_dense)
        for number in range(3):
            checks.step(model, optimizer, hvd.rank(), number)
            assert model[0].weight.grad.is_sparse
        return flat(model)

    for kind in partial(torch.optim.SGD, momentum=0.9), torch.optim.Adagrad, torch.optim.SparseAdam:
        assert same(trained(kind, sparse_as_dense=True), trained(kind, sparse_as_dense=False))


@on_ranks(FOUR)
def test_sparse_as_dense_resumes_any_momentum_and_leaves_a_gradient_that_reads_as_dense() -> None:
    ones = torch.ones_like(embedding()[0].weight)
    for momentum in None, ones.clone(), ones.to_sparse(1):
        model = embedding()
        table = model[0].weight
        inner = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5, nesterov=True)
        _, optimizer = quantizing(model, inner, sparse_as_dense=True)
        if momentum is not None:
            inner.state[table]["momentum_buffer"] = momentum
        loss_of(model, hvd.rank(), 0).backward()
        mean, before = table.grad.clone(), table.detach().clone()
        optimizer.step()
        torch.testing.assert_close(before - table, 1.5 * mean + 0.25 * (momentum is not None))
        assert table.grad.abs().max() == mean.abs().max()
        assert table.grad.data.view(-1).tolist() == mean.view(-1).tolist()
        if table.grad.is_sparse:
            assert b"consensus" not in pickle.dumps(table.grad)
            with pytest.raises(RuntimeError):
                table.grad.fill_(0)
        optimizer.zero_grad(set_to_none=False)
        assert not table.grad.to_dense().any()
        checks.step(model, optimizer, hvd.rank(), 1)


@on_ranks(FOUR)
def test_sparse_as_dense_lets_a_script_clip_and_decay_a_sparse_embedding() -> None:
    for decay in 0.0, 0.5:
        model = embedding()
        inner = torch.optim.SGD(model.parameters(), lr=1, weight_decay=decay)
        _, optimizer = quantizing(model, inner, sparse_as_dense=True)
        loss_of(model, hvd.rank(), 0).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        update = flat(model) - (1 - decay) * flat(embedding())
        assert update.norm().item() == pytest.approx(0.01, rel=1e-3)


@on_ranks(FOUR)
def test_a_running_script_may_change_from_quantized_gradients_and_back() -> None:
    model, _, optimizer = checks.start(quantizing)
    checks.step(model, optimizer, hvd.rank(), 0)
    for method, different in (controlled_streaming(), 4), (quantized_gradients(), 1):
        optimizer.synchronize_models()
        optimizer = wrap(optimizer.inner, method)
        for number in range(1, 3):
            checks.step(model, optimizer, hvd.rank(), number)
        assert len(set(hvd.allgather_object(model[0].weight.grad.sum().item()))) == different
    assert all(same(flat(model), each) for each in hvd.allgather_object(flat(model)))


@on_ranks(FOUR)
def test_quantized_gradients_take_the_options_that_only_change_how_a_mean_is_sent() -> None:
    options = {"compression": hvd.Compression.fp16, "gradient_predivide_factor": 2.0}
    checks.follows_the_reference(partial(quantizing, **options), hvd.rank(), 4, 1)
    for text, wrong in {
        "^compression .* the method compresses the gradients$": {"compression": object},
        "^op .* a mean of its own; leave it out; .* multiply the loss": {"op": hvd.Sum},
    }.items():
        with pytest.raises(ValueError, match=text):
            checks.start(partial(quantizing, **wrong))


@on_ranks(FOUR)
def test_quantized_gradients_find_a_load_on_one_rank() -> None:
    def with_names(model: Any, inner: Any, **options: Any) -> Any:
        return quantizing(model, inner, named_parameters=model.named_parameters(), **options)

    checks.finds_a_load_on_one_rank(partial(with_names, transport="horovod"), hvd.rank())
    checks.finds_a_load_on_one_rank(with_names, hvd.rank())


def train_until_joined(ranks: int, steps: list[int]) -> tuple[Any, Any]:
    """Each rank takes its number of steps, and has the reference's mean with zeros for the rest."""
    model, _, optimizer = checks.start(partial(quantizing, replica_size=ranks))
    reference = Reference.of(model[0].bias, 4 // ranks)
    for number in range(steps[hvd.rank()]):
        losses = [loss_of(model, rank, number) * (number < steps[rank]) for rank in range(4)]
        own = torch.stack([torch.autograd.grad(loss, model[0].bias)[0] for loss in losses])
        loss_of(model, hvd.rank(), number).backward()
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == sum(number < each for each in steps)
        optimizer.synchronize()
        assert torch.equal(model[0].bias.grad, reference.mean(own.view(-1, ranks, 90).mean(1)))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        with optimizer.skip_synchronize():
            optimizer.step()
        optimizer.zero_grad()
    hvd.join()
    assert all(p.grad is None for p in model.parameters())
    return model, optimizer


@on_ranks(FOUR, FOUR_OVER_MPI)
def test_a_joined_rank_adds_zeros_to_quantized_gradients() -> None:
    for ranks, steps in (1, [1, 4, 0, 3]), (2, [3, 4, 0, 1]), (2, [1, 4, 1, 1]):
        model, optimizer = train_until_joined(ranks, steps)
        hvd.broadcast_parameters(model.state_dict(), 1)
        hvd.broadcast_optimizer_state(optimizer, 1)
        checks.step(model, optimizer, hvd.rank(), 4)
        assert all(same(flat(model), each) for each in hvd.allgather_object(flat(model)))


@on_ranks(FOUR)
def test_ranks_that_have_joined_at_different_steps_evaluate_and_save() -> None:
    with tempfile.TemporaryDirectory() as own, warnings.catch_warnings():
        warnings.filterwarnings("error", module="consensus_opt")
        folder = hvd.broadcast_object(own)
        model, optimizer = train_until_joined(2, [1, 3, 2, 2])
        assert checkpoint.save(folder, model, optimizer).name == "step-00000003"
        resumed, _, other = checks.start(quantizing_in_pairs)
        checkpoint.load(folder, resumed, other)
        assert same(flat(resumed), flat(model))
        assert same(other.state_dict()["state"], optimizer.state_dict()["state"])
        model, optimizer = train_until_joined(2, [1, 3, 2, 2])
        optimizer.eval()
        assert all(same(flat(model), each) for each in hvd.allgather_object(flat(model)))


@on_ranks(FOUR)
def test_if_horovod_carries_quantized_gradients_a_joined_rank_is_an_error() -> None:
    model, _, _optimizer = checks.start(partial(quantizing, transport="horovod"))
    if hvd.rank():
        with pytest.raises(RankMismatchError, match='leave transport="horovod" out'):
            loss_of(model, hvd.rank(), 0).backward()
    hvd.join()
    checks.start(quantizing)  # it replaces the failed transport, for the tests that follow
