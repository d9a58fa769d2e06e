"""``exact_mean=False`` sends few bytes for the mean model, and changes nothing in the training."""

import pickle
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, StackedTransport, controlled_streaming, local_sgd
from consensus_opt.integrations.from_json import method_from_json
from consensus_opt.sharpness import along


class Training:
    """Stacked workers whose gradients share a direction. Some weights are masked to zero."""

    def __init__(self, workers: int = 2, exact_mean: bool = False, dtype: Any = None) -> None:
        self.generator = torch.Generator().manual_seed(0)
        self.weight = nn.Parameter(torch.zeros(workers, 20_000, dtype=dtype))
        self.direction = torch.randn(20_000, generator=self.generator)
        self.transport = StackedTransport(workers)
        self.optimizer = ConsensusOptimizer(
            torch.optim.Adam([self.weight], lr=0.01),
            controlled_streaming(exact_mean=exact_mean),
            transport=self.transport,
        )

    def train(self, steps: int = 20) -> Training:
        for _ in range(steps):
            noise = torch.randn(self.weight.shape, generator=self.generator)
            self.weight.grad = (noise + 0.3 * self.direction).to(self.weight.dtype)
            self.weight.grad[:, :1000:3] = 0
            self.optimizer.step()
        self.optimizer.mean_of(0)  # so that the bytes of the round in flight are counted by now
        return self

    def mean(self) -> Tensor:
        with self.optimizer.averaged():
            return self.weight.detach().clone()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 8])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_estimate_is_twice_as_close_to_the_mean_as_a_worker(workers: int, dtype: Any) -> None:
    training = Training(workers, dtype=dtype).train()
    own = training.weight.detach().double().clone()
    before = training.transport.bytes_sent
    mean = training.mean()
    bits = 8 * (training.transport.bytes_sent - before) / (2 * (workers - 1) * len(own[0]))
    assert 4.25 <= bits < 4.4
    assert (mean == mean[0]).all()
    assert (mean - own.mean(0)).norm() < (own - own.mean(0)).norm() / 2
    assert not mean[:, :1000:3].any()


@pytest.mark.parametrize("workers", [2, 3])
def test_the_training_and_synchronize_stay_bitwise_identical(workers: int) -> None:
    estimated, exact = (Training(workers, exact_mean) for exact_mean in (False, True))
    for training in estimated, exact:
        for _ in range(10):
            training.train(2).mean()
    assert torch.equal(estimated.weight, exact.weight)
    estimated.optimizer.synchronize()
    exact.optimizer.synchronize()
    assert torch.equal(estimated.weight, exact.weight)


@pytest.mark.parametrize(
    "write",
    [
        pytest.param(lambda weight: weight.copy_(weight[0].clone()), id="a load"),
        pytest.param(lambda weight: weight.neg_(), id="a large change"),
        pytest.param(lambda weight: weight.mul_(weight.mean(0).abs() > 0.005), id="pruning"),
        pytest.param(lambda weight: weight[1, 1].fill_(-torch.inf), id="one infinite value"),
    ],
)
def test_the_mean_is_exact_after_the_script_has_written(write: Callable[[Tensor], Any]) -> None:
    training = Training().train()
    write(training.weight.data)
    assert torch.equal(training.mean()[0], training.weight.mean(0))


def test_the_mean_is_exact_before_the_first_step() -> None:
    training = Training()
    training.optimizer.connect()
    training.weight.data.normal_(generator=training.generator)
    assert torch.equal(training.mean()[0], training.weight.mean(0))


def test_training_goes_on_after_an_estimate_in_inference_mode() -> None:
    training = Training().train(5)
    with torch.inference_mode():
        training.mean()
    assert torch.equal(training.train(5).weight, Training().train(10).weight)


def test_sharpness_is_measured_around_the_exact_mean() -> None:
    def losses(exact_mean: bool) -> Tensor:
        training = Training(exact_mean=exact_mean).train()
        return along(training.optimizer, lambda: training.weight.square().sum(1), [0, 2])

    assert torch.equal(losses(False), losses(True))


def test_json_sets_the_option_and_an_older_pickle_gets_its_default() -> None:
    method = method_from_json({"method": "controlled_streaming", "exact_mean": False})
    assert method == controlled_streaming(exact_mean=False) != controlled_streaming()
    del vars(method)["exact_mean"]
    assert pickle.loads(pickle.dumps(method)) == controlled_streaming()


def test_wrong_uses_say_what_to_write() -> None:
    for method in local_sgd(4), controlled_streaming(topology="ring"):
        with pytest.raises(ValueError, match=r"exact_mean is False, .* leave it out"):
            replace(method, exact_mean=False)
    with pytest.raises(TypeError, match="exact_mean is 'no'; it must be True or False"):
        controlled_streaming(exact_mean="no")
