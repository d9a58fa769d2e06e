"""``quantized_gradients()`` on stacked workers, and how a bucket is divided among real ranks."""

import copy
import re
import warnings
from dataclasses import replace
from itertools import product

import pytest
import torch
from torch import nn

from consensus_opt import (
    ConsensusOptimizer,
    RoundRecord,
    StackedTransport,
    controlled_streaming,
    gossip_sgd,
    quantized_gradients,
)
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.gradient_sync.buckets import divide
from consensus_opt.gradient_sync.layout import Gradient, _partitions
from consensus_opt.gradient_sync.reference import Reference
from consensus_opt.gradient_sync.residuals import Residuals
from consensus_opt.integrations.from_json import method_from_json
from consensus_opt.transports.transport import SoloTransport
from tests.support.problems import flat, mlp, train

SIZE = 64 * 70 + 5
CPU = torch.device("cpu")


def stacked(n: int, bits: int = 4, **options: object) -> tuple[nn.Parameter, ConsensusOptimizer]:
    x = nn.Parameter(torch.zeros(n, SIZE))
    inner = torch.optim.SGD([x], lr=1.0)
    method = quantized_gradients(bits)
    return x, ConsensusOptimizer(inner, method, transport=StackedTransport(n), **options)


def gradients(n: int, step: int) -> torch.Tensor:
    return torch.randn(n, SIZE, generator=torch.Generator().manual_seed(step))


@pytest.mark.parametrize(("n", "bits"), [(2, 4), (3, 4), (8, 4), (2, 8), (5, 8), (2, 2), (3, 2)])
def test_all_workers_get_the_gradient_of_the_reference(n: int, bits: int) -> None:
    (x, optimizer), reference = stacked(n, bits), Reference.of(torch.empty(SIZE), n, bits)
    for step in range(4):
        x.grad = gradients(n, step)
        optimizer.step()
        assert torch.equal(x.grad, reference.mean(gradients(n, step).unbind()).expand(n, -1))


def test_error_feedback_keeps_the_sum_of_the_gradients() -> None:
    x, optimizer = stacked(4)
    for _ in range(100):
        x.grad = gradients(4, 0)
        optimizer.step()
    exact = gradients(4, 0).mean(0)
    error_of_a_step = (x.grad[0] - exact).norm()
    error_of_the_sum = (x[0] + 100 * exact).norm()
    assert error_of_the_sum < 3 * error_of_a_step  # without feedback, the factor would be 100
    assert error_of_the_sum < 0.003 * 100 * exact.norm()


def rounding_error(rows: torch.Tensor) -> float:
    """Return the reference's relative error. Two nodes with the same gradient round it once."""
    rounded = [Reference.of(torch.empty(SIZE), 2, 4).mean([row, row]) for row in rows]
    return float(torch.stack(rounded).dist(rows) / rows.norm())


@pytest.mark.parametrize("n", [2, 3, 64])
def test_records_show_a_seventh_of_ddps_bytes_and_the_error(n: int) -> None:
    records = list[RoundRecord]()
    x, optimizer = stacked(n, telemetry=records.append)
    x.grad = gradients(n, 0)
    optimizer.step()
    (record,) = records
    assert 7 < record.ddp_step_bytes / record.bytes_sent < 7.6
    assert record.quantization_error <= 0.112  # rounding gives 2.6 / 7 / sqrt(12) = 0.107
    assert record.quantization_error == pytest.approx(rounding_error(gradients(n, 0)), abs=0.005)
    assert optimizer.summary()["quantization_error"] == record.quantization_error


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_the_log_has_the_bits_and_the_error_of_normal_gradients(
    bits: int, caplog: pytest.LogCaptureFixture
) -> None:
    x, optimizer = stacked(2, bits)
    x.grad = gradients(2, 0)
    optimizer.step()
    optimizer.log_summary()
    assert f"The workers send their gradients in {bits} bits." in caplog.text
    (error,) = re.findall(r"quantization error was ([\d.]+)%", caplog.messages[-1])
    assert float(error) == pytest.approx({2: 40, 4: 11, 8: 0.6}[bits], rel=0.1)


def test_a_copy_goes_on_bitwise_identically() -> None:
    x, optimizer = stacked(3)
    x.grad = gradients(3, 0)
    optimizer.step()
    y, twin = copy.deepcopy((x, optimizer))
    for weights, each in (x, optimizer), (y, twin):
        weights.grad = gradients(3, 1)
        each.step()
    assert torch.equal(x, y)


@pytest.mark.parametrize(("n", "bits"), [(2, 4), (3, 8)])
def test_the_residuals_of_other_workers_or_bits_are_dropped_silently(n: int, bits: int) -> None:
    """Those of other bits have the same shape, as those of another rank do."""
    x, optimizer = stacked(3)
    x.grad = gradients(3, 0)
    optimizer.step()
    y, other = stacked(n, bits)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        other.load_state_dict(optimizer.inner.state_dict())
        other.load_state_dict(optimizer.state_dict())
    y.grad = gradients(n, 1)
    other.step()
    reference = Reference.of(torch.empty(SIZE), n, bits)
    assert torch.equal(y.grad[0], reference.mean(gradients(n, 1).unbind()))
    assert other.clock == 2


def test_training_does_not_change_the_residuals_in_a_saved_or_loaded_state() -> None:
    x, optimizer = stacked(3)
    x.grad = gradients(3, 0)
    optimizer.step()
    saved = optimizer.state_dict()
    means = []
    for _ in range(3):
        x.grad = gradients(3, 1)
        optimizer.step()
        means.append(x.grad)
        optimizer.load_state_dict(saved)
    assert all(torch.equal(each, means[0]) for each in means[1:])


def test_a_single_worker_trains_as_the_inner_optimizer_does() -> None:
    model, alone = mlp(), mlp()
    inner = torch.optim.Adam(model.parameters())
    train(model, ConsensusOptimizer(inner, quantized_gradients()), [0])
    train(alone, torch.optim.Adam(alone.parameters()), [0])
    assert torch.equal(flat(model), flat(alone))


@pytest.mark.parametrize(("ranks", "owners"), [(1, 1), (2, 3), (8, 8)])
def test_the_runs_of_all_ranks_and_owners_cover_each_value_once(ranks: int, owners: int) -> None:
    bucket = tuple(Gradient(str(size), size) for size in (0, 1, 64, 65, 6400, 100_003))
    counts = torch.zeros(sum(each.size for each in bucket))
    for rank, owner in product(range(ranks), range(owners)):
        runs = [
            each.runs(rank)[owner]
            for each in _partitions(bucket, ranks, owners, column_scales=True)
        ]
        assert sum(length for _, length, *_ in runs) < 1.2 * len(counts) / (ranks * owners)
        for start, length, *_ in runs:
            counts[start : start + length] += 1
    assert counts.eq(1).all()


def test_residuals_follow_their_gradients_into_other_buckets_and_through_a_save() -> None:
    residuals = Residuals()
    residuals.of_bucket(["a", "b"], [[1, 2], [1, 0]], CPU).copy_(torch.arange(4.0).view(4, 1))
    assert residuals.of_bucket(["c", "a"], [[1, 1], [0, 1]], CPU)[:, 0].tolist() == [0, 0, 3]
    loaded = Residuals(residuals.save())
    assert loaded.of_bucket(["b", "a"], [[2, 1], [0, 1]], CPU)[:, 0].tolist() == [1, 2, 0, 3]
    assert not loaded.of_bucket(["b"], [[3], [0]], CPU).any(), "it has grown"


def test_the_last_bucket_of_a_small_model_is_a_small_part_of_it() -> None:
    """Nothing hides its exchange. The 24 layers would fit into one message of a transport."""
    layers = {str(i): torch.empty(256, 256) for i in range(24)}
    assert [*map(len, fill(layers, SoloTransport.bucket_bytes))] == [24]
    assert [*map(len, divide(layers))] == [2] * 12


def test_wrong_settings_say_what_to_write() -> None:
    with pytest.raises(ValueError, match=r"bits is 3; it must be 2, 4 or 8; write"):
        quantized_gradients(3)
    with pytest.raises(ValueError, match=r"write quantized_gradients\(\)"):
        controlled_streaming(tolerance=0)
    with pytest.raises(ValueError, match=r"write controlled_streaming\(\), which also takes a top"):
        replace(gossip_sgd("ring"), gradient_bits=4)
    assert method_from_json({"method": "quantized_gradients", "bits": "8"}).gradient_bits == 8


def test_an_elastic_job_is_refused_at_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOROVOD_ELASTIC", "1")
    with pytest.raises(ValueError, match=r"this job is elastic.*write controlled_streaming"):
        stacked(2)
