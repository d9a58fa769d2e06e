"""Opens the telemetry sinks that a configuration names.

A path may contain the rank, which is not known at first. So reading and opening are separate.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from consensus_opt.methods.description.syntax import flattened, squeezed
from consensus_opt.worker.log.telemetry import JsonLines, Sink, TensorBoard

_KINDS = {"jsonlines": (JsonLines, "path"), "tensorboard": (TensorBoard, "log_dir")}


def unopened(telemetry: Any) -> list[tuple[Any, str | None]]:
    """Return the class and the path of each sink in a configuration, without opening any.

    A sink that is given as a callable is returned itself, with None as its path.
    """
    if isinstance(telemetry, list | tuple):
        return [sink for each in telemetry for sink in unopened(each)]
    if telemetry is None or callable(telemetry):
        return [] if telemetry is None else [(telemetry, None)]
    is_object = isinstance(telemetry, Mapping)
    given = flattened(telemetry, "type") if is_object else {"type": "JsonLines", "path": telemetry}
    kind, key = _KINDS.get(squeezed(given.pop("type", None)), (None, None))
    path = given.pop(key, None)
    if given or not isinstance(path, str | Path) or str(path).lower() in ("", "true", "yes", "on"):
        raise ValueError('it must be the path of a file, or a "TensorBoard" with its "log_dir"')
    return [(kind, str(path))]


def open_sinks(telemetry: Any, rank: int) -> list[Sink]:
    """Open this rank's sinks.

    Every rank writes to a path that contains ``{rank}``. Only rank 0 writes to any other path.
    """
    return [
        kind if path is None else kind(path.replace("{rank}", str(rank)))
        for kind, path in unopened(telemetry)
        if path is None or rank == 0 or "{rank}" in path
    ]
