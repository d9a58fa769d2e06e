"""The tables and figures of all studies."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

Run = Mapping[str, Any]
COLOURS = ("#4c4c4c", "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00")


def spread(values: Sequence[float], digits: int = 1) -> str:
    """Return the mean, and the standard deviation of several; nothing for none."""
    if len(values) < 2:
        return "".join(f"{value:.{digits}f}" for value in values)
    return f"{fmean(values):.{digits}f} ± {stdev(values):.{digits}f}"


def markdown(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table for a page of the documentation."""
    lines = [headings, ["---"] * len(headings), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def grouped(runs: Iterable[Run], key: Callable[[Run], Any]) -> dict[Any, list[Run]]:
    """Return the runs for each value of a key, in the order of their first run."""
    found: dict[Any, list[Run]] = {}
    for run in runs:
        found.setdefault(key(run), []).append(run)
    return found


def table(title: str, headings: Sequence[str], rows: Iterable[Any], caption: str = "") -> Any:
    """Return a table for `show`: names in the first column, numbers in the others."""
    from rich.table import Table  # `make gpu` runs without rich

    view = Table(title=title, caption=caption)
    for place, heading in enumerate(headings):
        view.add_column(heading, justify="right" if place else "left", no_wrap=not place)
    for row in rows:
        view.add_row(*row)
    return view


def show(*tables: Any) -> None:
    """Print tables."""
    from rich.console import Console

    Console(width=None if sys.stdout.isatty() else 140).print(*tables)


def figure(path: Path, panels: Sequence[Callable[[Any], None]], columns: int = 2) -> None:
    """Save a figure in which each function draws one panel; say so where matplotlib is missing."""
    try:
        from matplotlib.figure import Figure
    except ModuleNotFoundError:
        print("no figure: `pip install consensus-opt[report]` brings matplotlib")
        return
    rows = len(panels) // columns
    drawing = Figure(figsize=(5.5 * columns, 3.9 * rows), layout="constrained")
    for draw, axes in zip(panels, drawing.subplots(rows, columns, squeeze=False).flat, strict=True):
        draw(axes)
    path.parent.mkdir(parents=True, exist_ok=True)
    drawing.savefig(path, dpi=130)
    print(f"figure: {path}")


def style(axes: Any, title: str, legend: str = "best", **labels: Any) -> None:
    """Give a panel its title, labels, grid and legend."""
    axes.set_title(title, fontsize=11, loc="left")
    axes.set(**labels)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25, linewidth=0.6)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(frameon=False, fontsize=9, loc=legend)
