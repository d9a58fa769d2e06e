"""The study of all methods on one task."""

import pytest
import torch

from benchmarks.common.data import load, redraw
from benchmarks.methods import runs as methods


def test_wrong_labels_are_in_training_and_not_in_the_test() -> None:
    clean, noisy = load("digits"), redraw(load("digits"), 0.2, seed=3)
    wrong = (clean.train_y != noisy.train_y).float().mean().item()
    assert wrong == pytest.approx(0.2 * 0.9, abs=0.03)  # a tenth of those drawn are right
    assert torch.equal(clean.test_y, noisy.test_y)


def test_dppf_harms_no_model_that_has_a_large_learning_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(methods, "LR", 0.2)  # where local SGD reaches 92 to 98 %
    assert methods.train("dppf(period=4, radius=5.0)", "wrong labels", seed=0)["accuracy"] > 0.9
