"""The valley of the training loss in which saved workers lie: its width, and its picture."""

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
lazy from matplotlib.axes import Axes
lazy from matplotlib.figure import Figure

from consensus_opt import checkpoint, sharpness
from consensus_opt.checkpoint import model_state
from consensus_opt.errors import integer, positive
from consensus_opt.methods.recipes import local_sgd
from consensus_opt.optimizer.mean_model.batch_norm import batch_norms
from consensus_opt.simulation import Simulation

type State = Mapping[str, Any]
type LossFunction = Callable[[Any, Any], Tensor]
_PAPER_STEP = 0.1
_SHOWN_SHARE = 0.95
"""The colours span this share of the plane, so that a steep wall does not hide the floor."""


@dataclass(frozen=True)
class Valley:
    """What :func:`measure` has found.

    Attributes:
        inverse_mean_valley: The result of ``sharpness.inverse_mean_valley``. Larger ``value`` is
            sharper, and ``mean_distance`` is the valley's width.
        distances: Multiples of a worker's distance from the mean; 0 is the mean, and 1 the worker.
        along: The loss at these distances toward each worker, shape (workers, distances).
        plane: The losses of ``sharpness.plane``; None for two workers.
        places: Where the first three workers lie in that plane; None for two workers.
    """

    inverse_mean_valley: sharpness.Sharpness
    distances: Tensor
    along: Tensor
    plane: Tensor | None
    places: Tensor | None

    def draw(self, path: str | Path | None = None) -> Figure:
        """Return the picture as a figure of matplotlib, and save it to ``path`` if given."""
        if find_spec("matplotlib") is None:
            raise ImportError("the picture needs matplotlib; run pip install matplotlib")
        panels = 1 if self.plane is None else 2
        figure = Figure(figsize=(5.5 * panels, 4.6), layout="constrained")
        found = self.inverse_mean_valley
        scaled = " (of layers scaled to norm 1)" * bool(found.settings.get("normalize"))
        figure.suptitle(f"Inverse Mean Valley {found.value:.3g}{scaled}", fontweight="bold")
        row = figure.subplots(1, panels, squeeze=False)[0]
        self._draw_lines(row[0])
        if self.plane is not None and self.places is not None:
            _draw_plane(figure, row[1], self.plane, self.places)
        if path is not None:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            figure.savefig(path, dpi=120)
        return figure

    def _draw_lines(self, axes: Axes) -> None:
        at_worker = int((self.distances - 1).abs().argmin())
        for worker, losses in enumerate(self.along.tolist()):
            label = f"worker {worker}" if len(self.along) <= 10 else None
            axes.plot(self.distances.tolist(), losses, "o-", markevery=[at_worker], label=label)
        axes.set_title("From the mean through each worker", loc="left")
        axes.set_xlabel("distance from the mean, as a multiple of the worker's")
        axes.set_ylabel("training loss")
        axes.spines[["top", "right"]].set_visible(False)
        if len(self.along) <= 10:
            axes.legend(frameon=False)


def _draw_plane(figure: Figure, axes: Axes, losses: Tensor, places: Tensor) -> None:
    ticks = np.linspace(-1, 1, len(losses))
    finite = losses[losses.isfinite()]
    ceiling = finite.quantile(_SHOWN_SHARE).item()
    heights = losses.nan_to_num(ceiling).clamp(max=ceiling).numpy()
    contours = axes.contourf(ticks, ticks, heights, levels=16, extend="max")
    figure.colorbar(contours, ax=axes, label="training loss")
    rows, columns = places.T.tolist()
    axes.scatter(columns, rows, color="white", edgecolor="black", label="workers 0 to 2")
    axes.scatter([0], [0], s=140, marker="*", color="#d55e00", edgecolor="white", label="mean")
    axes.set_title("The plane through the mean", loc="left")
    axes.set(aspect="equal", xticks=[], yticks=[])
    axes.legend(loc="upper right")


def measure(
    workers: str | Path | Sequence[State],
    model: nn.Module,
    batches: Iterable[tuple[Any, Any]],
    loss_function: LossFunction = cross_entropy,
    *,
    kappa: float = 2.0,
    rise: float | None = None,
    normalize: bool = False,
    points: int = 11,
    reach: float = 2.0,
) -> Valley:
    """Measure the Inverse Mean Valley of saved workers, and the loss around them, in one process.

    It evaluates a few hundred points. At each, BatchNorm takes its statistics from the batch, as in
    training. It needs memory for about five copies of each worker's weights.

    Args:
        workers: The folder of ``--keep-workers`` or of ``checkpoint.save``, or state dicts.
        model: The module, built as for the training, on the device to use. It is not modified.
        batches: Pairs of training inputs and targets, which are read once and kept on that device.
            A thousand examples are usually enough.
        loss_function: Maps the outputs and the targets of a batch to their mean loss.
        kappa: As for ``sharpness.inverse_mean_valley``.
        rise: Likewise.
        normalize: Measure the width as DPPF's paper does, with each layer scaled to norm 1 and in
            steps of 0.1. The paper reports ``-inverse_mean_valley.mean_distance``. The picture
            shows the unscaled model in any case.
        points: The points on each side of the picture's plane.
        reach: How far the picture goes from the mean, as a multiple of the workers' distance.

    Raises:
        FileNotFoundError: If the folder lacks a worker.
        ValueError: If there are no batches, or no workers that differ.
    """
    points = integer(points, "points", "points=11")
    if points < 2:
        raise ValueError(f"points is {points}, and a plane needs at least 2; write points=11")
    reach = positive(reach, "reach", "reach=2.0")
    simulation = _simulate(_read(workers), model)
    data = [_on(simulation.flat.device, batch) for batch in batches]
    if not data:
        raise ValueError("batches is empty; give pairs of inputs and targets, such as [(x, y)]")

    def loss() -> Tensor:
        each = [_loss(simulation.worker(m), data, loss_function) for m in range(simulation.n)]
        return torch.tensor(each, dtype=torch.float64, device="cpu")

    optimizer = simulation.optimizer
    as_in_paper: dict[str, Any] = {"normalize": simulation.model, "step": _PAPER_STEP}
    options = as_in_paper if normalize else {}
    width = sharpness.inverse_mean_valley(optimizer, loss, kappa, rise, **options)
    distances = sorted({*np.linspace(0, reach, points).round(9).tolist(), 1.0})
    along = sharpness.along(optimizer, loss, distances)
    if simulation.n < 3:
        return Valley(width, torch.tensor(distances), along, None, None)
    plane, places = sharpness.plane(optimizer, loss, points, reach)
    return Valley(width, torch.tensor(distances), along, plane, places)


def _read(workers: str | Path | Sequence[State]) -> Sequence[State]:
    if not isinstance(workers, str | Path):
        return workers
    try:
        return checkpoint.members(workers)
    except FileNotFoundError as error:
        raise FileNotFoundError(
            f"{workers} does not hold the files of all workers; give the folder of --keep-workers "
            "or of checkpoint.save, and if the nodes have disks of their own, copy the files of "
            "all nodes into it"
        ) from error


def _simulate(states: Sequence[State], model: nn.Module) -> Simulation:
    """Return stacked workers with these weights, and with the mean of their buffers."""
    mean = copy.deepcopy(model)
    if states:
        model_state.load_into(mean, dict(states[0]))
    named = [model_state.renamed(dict(each), mean) for each in states]
    differing = set()
    for name, tensor in mean.state_dict(keep_vars=True).items():
        values = [each[name] for each in named]
        if not (isinstance(tensor, Tensor) and tensor.is_floating_point()):
            continue
        if all(torch.equal(each, values[0]) for each in values):
            continue
        if isinstance(tensor, nn.Parameter):
            differing.add(name)
            tensor.requires_grad_()
        else:
            tensor.copy_(torch.stack(values).mean(0))
    if not differing:
        raise ValueError(
            f"there are {len(states)} workers, and no two of them differ, so they show no "
            "direction; give those of a method that keeps them apart, such as dppf(), from before "
            "they were averaged"
        )
    simulation = Simulation(mean, len(states), local_sgd(1))
    trained = [name for name, each in mean.named_parameters() if each.requires_grad]
    for row, state in zip(simulation.flat.detach(), named, strict=True):
        row.copy_(torch.cat([state[name].flatten() for name in trained]))
    return simulation


def _on(device: torch.device, batch: tuple[Any, Any]) -> tuple[Any, Any]:
    inputs, targets = (each.to(device) if isinstance(each, Tensor) else each for each in batch)
    return inputs, targets


def _loss(model: nn.Module, data: list[tuple[Any, Any]], loss_function: LossFunction) -> float:
    """Return the mean loss of a point, in which BatchNorm normalizes each batch by itself."""
    model.eval()  # dropout would roughen the valley
    for layer in batch_norms(model):
        layer.train()
    total = sum(len(targets) * float(loss_function(model(x), targets)) for x, targets in data)
    return total / sum(len(targets) for _, targets in data)
