"""Whole jobs with ``auto()`` on stacked workers, whose link is given."""

import copy
import logging
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn, optim

from consensus_opt import (
    ConsensusOptimizer,
    JsonLines,
    Method,
    StackedTransport,
    auto,
    controlled_streaming,
    quantized_gradients,
)
from consensus_opt.cli.main import main
from consensus_opt.integrations.from_json import as_method, method_from_json
from consensus_opt.rounds.monitoring.data_skew import DataSkew, GradientSketch
from consensus_opt.simulation import Simulation

WORKERS = 4
SHAPE = WORKERS, 32, 64
BIAS = 2 * torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))


class Job:
    """Each worker's gradient is its weights, noise, and optionally a bias of its own."""

    def __init__(self, method: Method, inner: Any = optim.AdamW, **options: Any) -> None:
        self.x = torch.ones(SHAPE, requires_grad=True)
        transport = StackedTransport(WORKERS)
        self.optimizer = ConsensusOptimizer(
            inner([self.x], lr=0.01), method, transport=transport, **options
        )

    def train(self, steps: int, is_sorted: bool = False) -> Job:
        for _ in range(steps):
            generator = torch.Generator().manual_seed(1 + self.optimizer.clock)
            noise = torch.randn(SHAPE, generator=generator)
            self.x.grad = self.x.detach() + noise + is_sorted * BIAS
            self.optimizer.step()
        return self

    def resumed(self, method: Method, inner: Any = optim.AdamW) -> Job:
        job = Job(method, inner)
        job.x.data.copy_(self.x)
        job.optimizer.load_state_dict(copy.deepcopy(self.optimizer.state_dict()))
        return job

    @property
    def streams(self) -> bool:
        return self.optimizer.method.steering is not None

    @property
    def are_identical(self) -> bool:
        return bool((self.x == self.x[0]).all())


@pytest.fixture(autouse=True)
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "consensus_opt")
    return caplog


def test_it_starts_with_identical_workers_and_then_streams(log: Any) -> None:
    job = Job(auto(link=15)).train(9)
    assert job.are_identical
    assert job.streams
    assert not job.train(60).are_identical
    assert log.text.count("chooses --method 'controlled_streaming(") == 1
    job.optimizer.log_summary()
    assert "exact_mean=False), chosen by auto(). " in log.text.partition("Its method was")[2]


def test_the_call_in_its_line_repeats_its_training(log: Any) -> None:
    chosen = Job(auto(link=15)).train(30)
    by_hand = Job(quantized_gradients()).train(9)
    by_hand.optimizer.set_method(as_method(log.text.split("--method '")[1].split("'")[0]))
    assert torch.equal(by_hand.train(21).x, chosen.x)


def test_behind_a_far_link_the_start_is_short() -> None:
    assert Job(auto(link=300)).train(1).streams
    assert not Job(auto(link=60)).train(2).streams


def test_behind_a_far_link_the_first_rounds_find_data_that_differ() -> None:
    assert Job(auto(link=300)).train(14, is_sorted=True).are_identical


def test_a_job_that_has_had_an_exact_all_reduce_looks_at_its_data_in_the_rounds() -> None:
    job = Job(auto(link=0.1)).train(20).resumed(auto(link=15)).train(1, is_sorted=True)
    assert job.streams
    assert job.train(13, is_sorted=True).are_identical


@pytest.mark.parametrize("shape", [(5, 10), (1, 1)])
def test_a_budget_has_room_for_a_round_of_a_tiny_model(shape: tuple[int, int]) -> None:
    job = Simulation(nn.Linear(*shape), 2, auto(link=40), optim.AdamW, nn.functional.mse_loss)
    for _ in range(12):
        job.step(torch.randn(2, 8, shape[0]), torch.randn(2, 8, shape[1]))
    assert isinstance(job.optimizer.method.steering.max_bytes, int)


def test_a_fast_link_gets_an_exact_all_reduce() -> None:
    for method in auto(link=0.1), auto():  # stacked workers have no link at all
        assert Job(method).train(10).optimizer.method.gradient_bits == 32


def test_data_that_differ_from_the_start_keep_the_workers_identical(log: Any) -> None:
    assert Job(auto(link=15)).train(40, is_sorted=True).are_identical
    assert "because the workers' data differ: auto(max_gap=1.2) allows local steps" in log.text
    assert Job(auto(link=15, max_gap=1.2)).train(40, is_sorted=True).streams


def test_data_that_begin_to_differ_end_local_steps_for_good() -> None:
    job = Job(auto(link=15)).train(30).train(16, is_sorted=True)
    assert job.are_identical
    assert job.resumed(auto(link=15)).train(40).are_identical


@pytest.mark.parametrize("bias", [0, 0.1])
def test_a_regression_with_little_noise_ends_local_steps_only_if_the_data_differ(
    bias: float,
) -> None:
    workers, inputs = 2, 64
    torch.manual_seed(0)
    truth = torch.randn(inputs, 1) + bias * torch.randn(workers, inputs, 1)
    job = Simulation(nn.Linear(inputs, 1), workers, auto(link=15), loss=nn.functional.mse_loss)
    for _ in range(70):
        x = torch.randn(workers, 256, inputs)
        job.step(x, x @ truth + 0.01 * torch.randn(workers, 256, 1))
    assert job.optimizer.method.keeps_workers_identical == bool(bias)


def test_steps_that_overflow_are_left_out_of_the_cosine() -> None:
    found = DataSkew()
    for step in range(12):
        found.add(np.eye(2, 32) + (np.inf if step % 3 == 0 else 0.1))
    assert (found.steps, found.cosine) == (8, 1.0)


def test_a_loss_scale_of_its_own_is_no_bias_of_a_worker() -> None:
    found = DataSkew()
    random = np.random.RandomState(0)
    for _ in range(8):
        found.add((3 + random.randn(2, 32)) * [[1], [4]])
    assert abs(found.cosine) < 0.1


def test_a_sketch_does_not_depend_on_the_buckets() -> None:
    gradients = {name: torch.randn(size) for name, size in (("a", 5000), ("b", 7), ("c", 0))}
    whole, in_parts = GradientSketch(), GradientSketch()
    whole.add(gradients)
    for name in "cba":
        in_parts.add({name: gradients[name]})
    torch.testing.assert_close(in_parts.take(), whole.take())


@pytest.mark.parametrize(
    ("link", "call"),
    [
        (0.1, "quantized_gradients(bits=32)"),
        (3, "quantized_gradients'"),
        (15, "controlled_streaming("),
    ],
)
def test_a_resumed_job_goes_on_with_its_choice_and_checks_it(
    link: float, call: str, log: Any
) -> None:
    job = Job(auto(link=link)).train(20)
    resumed = job.resumed(auto(link=link))
    assert resumed.optimizer.method == job.optimizer.method
    assert torch.equal(resumed.train(20).x, job.train(20).x)
    assert log.text.count("It keeps ") == 1
    assert f"It keeps --method '{call}" in log.text
    assert "which it chose at step 9" in log.text


def test_a_job_that_resumes_behind_another_link_chooses_again() -> None:
    job = Job(auto(link=15)).train(20).resumed(auto(link=0.1))
    assert job.streams
    assert job.train(12).are_identical


def test_a_job_that_is_set_back_to_its_start_chooses_again() -> None:
    job = Job(auto(link=15)).train(3)
    early = copy.deepcopy(job.optimizer.state_dict())
    job.train(12).optimizer.load_state_dict(early)
    assert not job.streams
    assert job.train(12).streams


def test_a_named_method_wins_over_a_saved_choice() -> None:
    job = Job(auto(link=15)).train(20).resumed(quantized_gradients())
    assert job.optimizer.method == quantized_gradients()
    assert job.train(2).are_identical


def test_set_method_begins_and_ends_it() -> None:
    job = Job(quantized_gradients()).train(5)
    job.optimizer.set_method(auto(link=15))
    assert job.train(9).streams
    assert job.resumed(quantized_gradients()).streams
    job.optimizer.set_method(controlled_streaming())
    assert job.train(20).streams
    assert job.optimizer.method.auto is None


def test_optimizers_that_train_side_by_side_share_the_safer_choice(log: Any) -> None:
    for other, streams in (optim.SGD, True), (optim.Adagrad, False):
        jobs = Job(auto(link=15)), Job(auto(link=15), other)
        for _ in range(12):
            for job in jobs:
                job.train(1)
        assert [job.streams for job in jobs] == [streams, streams]
    assert log.text.count("It chooses") == 2


def test_report_shows_each_decision(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "rounds.jsonl"
    Job(auto(link=15), telemetry=JsonLines(file)).train(20).train(20, is_sorted=True)
    main(["report", str(file), "--out", str(tmp_path / "report.png")])
    shown = capsys.readouterr().out
    assert shown.count("Decision:  At step") == 2
    assert "Try controlled_streaming" not in shown


@pytest.mark.parametrize("name", ["auto", "auto()", "Auto"])
def test_json_has_a_spelling_that_accelerate_leaves_alone(name: str) -> None:
    assert method_from_json({"method": name, "max_gap": "auto"}) == auto()
    assert method_from_json({"method": name, "max_gap": 0.1, "link": 30}) == auto(
        max_gap=0.1, link=30
    )


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: auto(max_gap=-1), r"max_gap is -1; .* write auto\(max_gap=0.1\)"),
        (lambda: auto(link=0), r"link is 0; .* write auto\(link=30\)"),
        (lambda: controlled_streaming(min_share=0.5), 'needs max_bytes="link"'),
        (lambda: controlled_streaming(max_bytes="link", min_share=2), "at most 1"),
        (lambda: controlled_streaming(max_share=0.5), 'max_share is 0.5 .* needs max_bytes="link"'),
        (
            lambda: controlled_streaming(max_bytes="link", min_share=0.5, max_share=0.25),
            "write max_share=0.5 or more",
        ),
    ],
)
def test_a_wrong_argument_is_told_what_to_write(make: Any, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        make()
