"""The valley of saved workers, and BatchNorm's statistics at the points of any measure."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from consensus_opt import ConsensusOptimizer, local_sgd, sharpness, valley

X = torch.linspace(-1, 1, 5 * 32).view(32, 5).mul(50).sin()
Y = X[:, :3].argmax(1)


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3))


def workers(count: int) -> list[dict[str, Tensor]]:
    """They lie around a trained model, and have statistics that fit none of them."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for _ in range(30):
        optimizer.zero_grad()
        cross_entropy(model(X), Y).backward()
        optimizer.step()
    states = [copy.deepcopy(model.state_dict()) for _ in range(count)]
    for state in states:
        for name in "0.weight", "0.bias", "3.weight", "1.running_mean":
            state[name] += 0.3 * torch.randn_like(state[name])
    return states


def loss_at(states: list[dict[str, Tensor]], worker: int, multiple: float) -> float:
    """Go from the mean toward a worker, by so many times its distance."""
    model = network()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            mean = torch.stack([each[name] for each in states]).mean(0)
            parameter.copy_(mean.lerp(states[worker][name], multiple))
    return cross_entropy(model.train()(X), Y).item()


def test_each_point_has_the_loss_of_a_model_with_its_own_statistics(tmp_path: Path) -> None:
    states, model = workers(3), network()
    wrapped = [{f"module.{name}": value for name, value in each.items()} for each in states]
    found = valley.measure(wrapped, model, iter([(X, Y)]), points=3, reach=3.0)
    torch.testing.assert_close(model.state_dict(), network().state_dict(), rtol=0, atol=0)

    assert found.distances.tolist() == [0, 1, 1.5, 3]
    expected = [[loss_at(states, m, s) for s in (0, 1, 1.5, 3)] for m in range(3)]
    torch.testing.assert_close(found.along.float(), torch.tensor(expected), rtol=1e-4, atol=0)
    start = expected[0][0]
    assert found.plane[1, 1].item() == pytest.approx(start, rel=1e-4)

    names = [name for name, _ in model.named_parameters()]
    rows = torch.stack([torch.cat([each[name].flatten() for name in names]) for each in states])
    radii = (rows - rows.mean(0)).norm(dim=1).tolist()
    for m, distance in enumerate(found.inverse_mean_valley.distances):
        multiple = distance / radii[m]
        assert loss_at(states, m, 0.98 * multiple) < 2 * start <= loss_at(states, m, multiple)

    lines, *_ = found.draw(tmp_path / "new" / "valley.png").axes
    assert [list(each.get_ydata()) for each in lines.lines] == found.along.tolist()
    assert (tmp_path / "new" / "valley.png").read_bytes().startswith(b"\x89PNG")


def test_two_workers_have_no_plane_and_the_papers_width_is_in_its_steps() -> None:
    found = valley.measure(workers(2), network(), [(X, Y)], rise=0.05, normalize=True, points=2)
    assert found.plane is None
    assert len(found.draw().axes) == 1
    assert found.inverse_mean_valley.norm == pytest.approx(6**0.5)  # of six tensors
    steps = [10 * each for each in found.inverse_mean_valley.distances]
    assert steps == pytest.approx(list(map(round, steps)))


@pytest.mark.parametrize(
    ("given", "error", "text"),
    [
        ({"workers": 2 * [network().state_dict()]}, ValueError, "no two of them differ"),
        ({"workers": []}, ValueError, "there are 0 workers"),
        ({"workers": "no such folder"}, FileNotFoundError, "copy the files of all nodes"),
        ({"batches": []}, ValueError, "batches is empty"),
        ({"points": 1}, ValueError, "write points=11"),
    ],
)
def test_what_cannot_be_measured_is_refused(given: Any, error: Any, text: str) -> None:
    with pytest.raises(error, match=text):
        valley.measure(**{"workers": workers(2), "model": network(), "batches": [(X, Y)]} | given)


def measured(model: nn.Module) -> list[float]:
    """Return two measures with their default statistics, from a loss in ``eval()`` mode."""
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(4), model=model)

    def loss() -> Tensor:
        return cross_entropy(model.eval()(X), Y)

    found = (
        sharpness.low_pass(optimizer, loss, 0.3, 4),
        sharpness.epsilon_sharpness(optimizer, loss),
    )
    return [*(each.value for each in found), *(each.loss for each in found)]


def test_by_default_each_point_of_a_measure_has_the_statistics_of_the_batch() -> None:
    model, without_statistics = network(), network()
    without_statistics[1] = nn.BatchNorm1d(6, track_running_stats=False)
    model.get_buffer("1.running_mean").fill_(3)
    before = copy.deepcopy(model.state_dict())
    assert measured(model) == pytest.approx(measured(without_statistics), rel=1e-5)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_frozen_layer_keeps_its_statistics_in_a_measure() -> None:
    model = network()
    model.get_buffer("1.running_mean").fill_(3)
    expected = cross_entropy(copy.deepcopy(model).eval()(X), Y).item()
    model[1].eval()
    assert measured(model)[2:] == pytest.approx([expected] * 2)
