"""What each worker saves of its own, because workers differ between rounds.

Beside a checkpoint of the mean model, which a framework writes, lies a file for each worker. It
lets a run of the same size go on with the same bits; one of another size starts from the mean.
Engines that save their replicas themselves have a folder for each, and a note how many there are:
folders of an older run of more workers may still lie beside them.
"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any, Protocol

from consensus_opt.checkpoint import read, worker_name, write
from consensus_opt.transports import Transport


class Stateful(Protocol):
    """A model, an optimizer, a scaler."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state_dict: Any, /) -> Any: ...


def name(transport: Transport) -> str:
    """Return the name of this worker's file."""
    return worker_name(transport.rank, transport.size)


def save(folder: str | Path, transport: Transport, parts: dict[str, Stateful]) -> None:
    """Write this worker's file: complete or not at all. It sends no message."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    state = {key: part.state_dict() for key, part in parts.items()}
    write(Path(folder, name(transport)), state)


def load(folder: str | Path, transport: Transport, parts: dict[str, Stateful]) -> bool:
    """Read this worker's file; without one, warn that it starts from the mean, and return False."""
    place = Path(folder, name(transport))
    if not place.exists():
        warn(place)
        return False
    state = read(place)
    for key, part in parts.items():
        part.load_state_dict(state[key])
    return True


def warn(place: object) -> None:
    """Say that a worker starts from the mean model."""
    warnings.warn(
        f"there is no {place}: this worker starts from the mean model and the optimizer state of "
        "worker 0; resume with as many workers as saved the checkpoint to continue bit for bit",
        stacklevel=3,
    )


def folder(parent: str | Path, worker: int) -> Path:
    """Return the folder of a worker whose engine saves it."""
    return Path(parent, f"replica_{worker}")


def note(parent: str | Path, workers: int, inside: str = "") -> None:
    """Note that so many workers have saved, in the first one's folder or a folder inside it."""
    Path(folder(parent, 0), inside, "workers").write_text(f"{workers}\n")


def saved(parent: str | Path, inside: str = "") -> int:
    """Return how many workers have saved; 0 if nobody has."""
    noted = Path(folder(parent, 0), inside, "workers")
    if noted.is_file():
        return int(noted.read_text())
    return len(list(Path(parent).glob(str(Path("replica_*", inside)))))
