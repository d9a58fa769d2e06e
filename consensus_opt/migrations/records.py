"""Brings the records of earlier releases, as ``consensus-opt report`` has read them, up to date."""

from typing import Any

from numpy.typing import NDArray


def upgrade(table: NDArray[Any]) -> None:
    """Change the records of 0.1.0 and 0.2.0, which name no method, in place."""
    is_old = table["method"] == ""
    # They name no limit. If a round sent the whole model, only max_exchanges could hold it back.
    is_limited = is_old & ~(table["share"] < 1) & (table["distance"] > table["target"])
    if is_limited.any():
        table["limit"][is_limited] = f"max_exchanges={table['exchanges'][is_limited].max():.0f}"
