"""Measures of sharpness of quadratic losses, against formulas."""

import copy
import math

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Recompute,
    StackedTransport,
    diloco,
    local_sgd,
    sharpness,
)
from consensus_opt.simulation import Simulation
from consensus_opt.worker.engine import Engine
from tests.support.problems import random_rows, same

N, WIDTH = 4, 30
CURVATURES = torch.linspace(0.5, 4.0, WIDTH, dtype=torch.float64)
ROWS = random_rows(N, WIDTH, dtype=torch.float64)


def workers(rows: Tensor = ROWS) -> tuple[nn.Parameter, ConsensusOptimizer]:
    parameter = nn.Parameter(rows.clone())
    inner = torch.optim.SGD([parameter], lr=0.1)
    transport = StackedTransport(len(rows))
    return parameter, ConsensusOptimizer(inner, local_sgd(4), transport=transport, broadcast=False)


def bowl(parameter: nn.Parameter, floor: float = 0.0) -> Tensor:
    return floor + (CURVATURES * parameter**2).sum(-1) / 2


def rise_at(point: Tensor, direction: Tensor, rise: float) -> float:
    """Where ``L(point + s direction) = L(point) + rise``, for the loss of ``bowl``."""
    slope = (CURVATURES * point * direction).sum().item()
    curvature = (CURVATURES * direction**2).sum().item()
    return (-slope + math.sqrt(slope**2 + 2 * curvature * rise)) / curvature


@pytest.mark.parametrize("settings", [{"kappa": 3.0}, {"rise": 0.7}], ids=str)
def test_the_inverse_mean_valley_is_that_of_a_quadratic_loss(settings: dict[str, float]) -> None:
    parameter, optimizer = workers()
    found = sharpness.inverse_mean_valley(optimizer, lambda: bowl(parameter), **settings)
    mean = ROWS.mean(0)
    loss = bowl(nn.Parameter(mean)).item()
    rise = settings.get("rise", 2.0 * loss)
    gaps = ROWS - mean
    distances = [rise_at(mean, gap / gap.norm(), rise) for gap in gaps]
    assert found.distances == pytest.approx(distances, rel=0.011)
    assert found.value == pytest.approx(N / sum(distances), rel=0.011)
    assert found.loss == pytest.approx(loss)
    assert found.norm == pytest.approx(mean.norm().item())
    assert found.radius == pytest.approx(gaps.norm(dim=1).mean().item())
    assert settings.items() <= found.settings.items()
    assert same(parameter.detach(), ROWS)


def test_a_walk_ends_at_the_first_step_beyond_the_rise_or_nowhere() -> None:
    parameter, optimizer = workers()
    found = sharpness.inverse_mean_valley(optimizer, lambda: bowl(parameter), rise=5.0, step=0.1)
    mean = ROWS.mean(0)
    exact = [rise_at(mean, gap / gap.norm(), 5.0) for gap in ROWS - mean]
    assert found.distances == pytest.approx([math.ceil(10 * each) / 10 for each in exact])
    flat = sharpness.inverse_mean_valley(optimizer, lambda: 1.0, step=0.1)
    assert (flat.mean_distance, flat.value) == (math.inf, 0)


X = random_rows(12, 5).float()
Y = torch.arange(12) % 3


def scaled(model: nn.Module) -> nn.Module:
    model = copy.deepcopy(model)
    for each in model.parameters():
        each.data = each.data / each.data.norm() if each.any() else each.data
    return model


def test_the_papers_figure_is_that_of_its_algorithm_on_plain_models() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.ReLU(), nn.Linear(4, 3))
    simulation = Simulation(model, N, local_sgd(100))
    for _ in range(3):
        simulation.step(X.view(N, 3, 5), Y.view(N, 3))
    before = simulation.flat.detach().clone()
    mean, *own = (
        nn.utils.parameters_to_vector(scaled(each).parameters())
        for each in (simulation.mean(), *map(simulation.worker, range(N)))
    )

    def loss_at(point: Tensor) -> Tensor:
        nn.utils.vector_to_parameters(point, model.parameters())
        return nn.functional.cross_entropy(model(X), Y)

    distances = []
    for worker in own:
        direction, distance = (worker - mean) / (worker - mean).norm(), 0.0
        while loss_at(mean + distance * direction) < 2 * loss_at(mean):
            distance += 0.1
        distances.append(distance)
    arguments = simulation.optimizer, lambda: simulation.losses(X, Y)
    found = sharpness.inverse_mean_valley(*arguments, normalize=model, step=0.1)
    assert found.mean_distance == pytest.approx(sum(distances) / N)
    assert (found.norm, found.settings["normalize"]) == (pytest.approx(2.0), True)
    ends = sharpness.along(*arguments, [1.0], normalize=model)[:, 0]
    assert ends.tolist() == pytest.approx([loss_at(each).item() for each in own], rel=1e-5)
    middle = sharpness.plane(*arguments, points=3, normalize=model)[0][1, 1]
    assert middle.item() == pytest.approx(loss_at(mean).item(), rel=1e-5)
    assert same(simulation.flat.detach(), before)
    with pytest.raises(ValueError, match=r"in one tensor; write normalize=simulation\.model"):
        sharpness.low_pass(*arguments, normalize=True)
    with pytest.raises(ValueError, match=r"a model of 24 trained values.* has 39 in 1 tensors"):
        sharpness.low_pass(*arguments, normalize=model[0])


def test_normalized_measures_are_those_of_a_scaled_model_with_its_own_statistics() -> None:
    def measure(model: nn.Module, **options: bool) -> list[float]:
        inner = torch.optim.SGD(model.parameters())
        optimizer = ConsensusOptimizer(inner, local_sgd(4), model=model)

        def loss() -> Tensor:
            return nn.functional.cross_entropy(model.eval()(X), Y)

        if options:
            with pytest.raises(ValueError, match=r"unscaled ones; write buffers=Recompute"):
                sharpness.low_pass(optimizer, loss, **options)
        measures = sharpness.epsilon_sharpness, sharpness.low_pass
        found = [each(optimizer, loss, buffers=Recompute([X]), **options) for each in measures]
        curvature = sharpness.hessian(model, nn.functional.cross_entropy, [(X, Y)], 5, **options)
        return [*(each.value for each in found), *(each.loss for each in found), *curvature]

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 3)).eval()
    before, by_hand = copy.deepcopy(model.state_dict()), scaled(model)
    torch.optim.swa_utils.update_bn([X], by_hand)
    assert measure(model, normalize=True) == pytest.approx(measure(by_hand), rel=1e-4)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_flat_copies_of_the_layers_cannot_be_normalized() -> None:
    class FlatMasters(Engine):
        def weights(self) -> list[Tensor]:
            return list(model.parameters())

    model, inner = nn.Linear(5, 3), torch.optim.SGD([nn.Parameter(torch.ones(18))])
    optimizer = ConsensusOptimizer(inner, local_sgd(4), engine=FlatMasters(inner))
    with pytest.raises(ValueError, match=r"flat copies of them.*leave normalize out"):
        sharpness.low_pass(optimizer, lambda: 1.0, normalize=True)


def test_probes_give_directions_where_workers_are_equal() -> None:
    point = ROWS[:1].expand_as(ROWS)
    parameter, optimizer = workers(point)

    def probe() -> None:
        parameter.data = parameter.data + ROWS  # as SAM does it

    def width(probe: object) -> float:
        call = sharpness.inverse_mean_valley
        return call(optimizer, lambda: bowl(parameter), rise=1.0, probe=probe).distances[0]  # type: ignore[arg-type]

    gap = ROWS[0] - ROWS.mean(0)
    assert width(probe) == pytest.approx(rise_at(point[0], gap / gap.norm(), 1.0), rel=0.011)
    assert same(parameter.detach(), point)


def test_epsilon_sharpness_looks_along_the_gradient() -> None:
    parameter, optimizer = workers()
    parameter.grad = torch.ones_like(parameter)
    found = sharpness.epsilon_sharpness(optimizer, lambda: bowl(parameter), rise=0.3)
    gradient = CURVATURES * ROWS.mean(0)
    expected = rise_at(ROWS.mean(0), gradient / gradient.norm(), 0.3)
    assert found.value == pytest.approx(1 / expected, rel=0.011)
    assert same(parameter.grad, torch.ones_like(parameter))
    with pytest.raises(TypeError, match=r"loss\(\) returned .* gradient is needed.*no_grad"):
        sharpness.epsilon_sharpness(optimizer, lambda: bowl(parameter).detach())


def test_lpf_is_the_mean_loss_under_noise() -> None:
    parameter, optimizer = workers()
    found = sharpness.low_pass(optimizer, lambda: bowl(parameter), sigma=0.5, draws=4000)
    expected = bowl(nn.Parameter(ROWS.mean(0))).item() + CURVATURES.sum().item() * 0.25 / 2
    assert found.value == pytest.approx(expected, rel=0.02)
    assert found.settings == {"sigma": 0.5, "draws": 4000}


def test_losses_along_the_ways_to_the_workers_end_at_theirs() -> None:
    parameter, optimizer = workers()
    losses = sharpness.along(optimizer, lambda: bowl(parameter), [0.0, 0.5, 1.0])
    mean = bowl(nn.Parameter(ROWS.mean(0))).expand(N)
    torch.testing.assert_close(losses[:, 0], mean.detach())
    torch.testing.assert_close(losses[:, 2], bowl(nn.Parameter(ROWS)).detach())


def test_the_plane_goes_through_three_workers_and_their_mean() -> None:
    parameter, optimizer = workers(ROWS[:3])
    losses, places = sharpness.plane(optimizer, lambda: bowl(parameter), points=41, reach=1.0)
    assert losses[20, 20].item() == pytest.approx(bowl(nn.Parameter(ROWS[:3].mean(0))).item())
    for (row, column), own in zip(places.tolist(), ROWS[:3], strict=True):
        nearest = losses[round(20 + 20 * row), round(20 + 20 * column)].item()
        assert nearest == pytest.approx(bowl(nn.Parameter(own)).item(), rel=0.1)


def test_the_hessian_of_the_mean_model_has_its_largest_eigenvalue_and_trace() -> None:
    model = nn.Linear(WIDTH, 1, bias=False).double()
    x = torch.diag(CURVATURES.sqrt()) * math.sqrt(WIDTH)
    found = sharpness.hessian(
        model, lambda y, z: ((y - z) ** 2).mean() / 2, [(x, torch.zeros(WIDTH, 1).double())], 300
    )
    assert found == pytest.approx((4.0, CURVATURES.sum().item()), rel=0.02)


def test_batches_of_any_size_give_the_same_hessian() -> None:
    torch.manual_seed(0)
    model, x, y = nn.Linear(5, 3), torch.randn(68, 5), torch.randint(0, 3, (68,))
    loss = nn.functional.cross_entropy
    whole = sharpness.hessian(model, loss, [(x, y)])
    parts = sharpness.hessian(model, loss, zip(x.split(64), y.split(64), strict=True))
    assert parts == pytest.approx(whole, rel=1e-4)


def test_the_hessian_of_a_model_with_frozen_layers_is_that_of_the_others() -> None:
    torch.manual_seed(0)
    base, head = nn.Linear(5, 30).requires_grad_(False), nn.Linear(30, 2)
    x, y = torch.randn(20, 5), torch.randint(0, 2, (20,))
    loss = nn.functional.cross_entropy
    found = sharpness.hessian(nn.Sequential(base, head), loss, [(x, y)])
    assert found == pytest.approx(sharpness.hessian(head, loss, [(base(x), y)]), rel=1e-4)


def test_equal_workers_and_what_cannot_be_measured_are_refused() -> None:
    parameter, optimizer = workers(ROWS[:1].expand(2, -1))

    def loss() -> Tensor:
        return bowl(parameter)

    for probe in (None, lambda: None):
        with pytest.raises(ValueError, match=r"distances of \[.*several processes with a probe="):
            sharpness.inverse_mean_valley(optimizer, loss, probe=probe)
    with pytest.raises(ValueError, match=r"a plane needs three.*sharpness\.along"):
        sharpness.plane(optimizer, loss)
    with pytest.raises(ValueError, match=r"has no gradient.*sharpness\.low_pass"):
        sharpness.epsilon_sharpness(optimizer, lambda: loss() * 0)
    for wrong in ({"kappa": 0.5}, {"rise": -1.0}, {"step": 0.0}):
        with pytest.raises(ValueError, match=f"above 0; write {next(iter(wrong))}="):
            sharpness.inverse_mean_valley(optimizer, loss, **wrong)


def test_a_round_on_its_way_lands_before_a_measurement() -> None:
    parameter = nn.Parameter(ROWS.clone())
    inner = torch.optim.SGD([parameter], lr=0.1)
    transport = StackedTransport(N)
    optimizer = ConsensusOptimizer(inner, diloco(4, delay=2), transport=transport, broadcast=False)
    for step in range(5):
        parameter.grad = random_rows(N, WIDTH, seed=step, dtype=torch.float64)
        optimizer.step()
    found = sharpness.inverse_mean_valley(optimizer, lambda: bowl(parameter))
    gaps = parameter.detach() - parameter.detach().mean(0)
    assert found.radius == pytest.approx(gaps.norm(dim=1).mean().item())


def test_a_probe_leaves_the_statistics_of_the_mean_model() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))
    simulation = Simulation(model, N, local_sgd(100))
    x, y = 3 + torch.randn(N, 8, 5), torch.randint(0, 3, (N, 8))
    simulation.step(x, y)

    def probe() -> None:
        simulation.model.train()
        rows = simulation.flat.detach()
        rows -= 0.1 * simulation.gradients(rows, x, y)[0]

    def loss() -> Tensor:
        return simulation.losses(x[0], y[0])

    with simulation.optimizer.averaged():
        expected = loss().mean().item()
    found = sharpness.inverse_mean_valley(simulation.optimizer, loss, rise=0.1, probe=probe)
    assert found.loss == pytest.approx(expected, rel=1e-5)


def test_layers_that_another_optimizer_trains_and_the_mode_of_the_model_come_back() -> None:
    model = nn.Linear(WIDTH, N, bias=False).double()  # one row a worker
    parameter = nn.Parameter(ROWS.clone())
    inner, transport = torch.optim.SGD([parameter], lr=0.1), StackedTransport(N)
    optimizer = ConsensusOptimizer(inner, local_sgd(4), model=model, transport=transport)
    model.weight.grad = gradient = torch.ones_like(model.weight)
    before = model.weight.detach().clone()

    def probe() -> None:
        with torch.no_grad():
            parameter.add_(ROWS)
            model.weight.add_(1.0)
        model.weight.data = model.weight.data + 1.0

    def loss() -> Tensor:
        model.eval()
        return bowl(parameter) + (model.weight**2).sum(-1)

    expected = sharpness.epsilon_sharpness(optimizer, loss).loss
    found = sharpness.inverse_mean_valley(optimizer, loss, probe=probe).loss
    assert found == pytest.approx(expected)
    assert same(model.weight.detach(), before)
    assert model.weight.grad is gradient
    assert same(gradient, torch.ones_like(gradient))
    assert model.training


def test_an_ensemble_is_the_mean_of_what_the_workers_say() -> None:
    simulation = Simulation(nn.Linear(5, 3), N, local_sgd(100))
    for step in range(5):
        torch.manual_seed(step)
        simulation.step(torch.randn(N, 8, 5), torch.randint(0, 3, (N, 8)))
    x = torch.randn(10, 5)
    each = torch.stack([simulation.worker(m)(x).softmax(-1) for m in range(N)]).detach()
    ensemble = simulation.optimizer.ensemble(each)
    torch.testing.assert_close(ensemble, each.mean(0))
    assert not torch.allclose(ensemble, simulation.mean()(x).softmax(-1), atol=1e-6)
