"""Per-worker checkpoint files, which are needed because workers differ between rounds.

The framework saves the mean model, and each worker saves one file next to it. A run with the same
number of workers resumes bitwise identically; any other starts from the mean. Frozen tensors that
are identical on all workers are omitted: the framework's checkpoint or the base model has them.

Sharded replicas are saved in one folder each, with a file that records their number: folders of an
older run with more workers may still be there.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

from torch import nn

from consensus_opt.checkpoint import model_state, read, worker_name, write
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.rounds.handshake import Call
from consensus_opt.transports import Transport
from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks


class Stateful(Protocol):
    """A model, an optimizer or a GradScaler."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state_dict: Any, /) -> Any: ...


def name(transport: Transport) -> str:
    """Return the name of this worker's file."""
    return worker_name(transport.rank, transport.size)


def is_writer(transport: Transport) -> bool:
    """Return whether this rank is the first of its worker."""
    return not isinstance(transport, HierarchicalTransport) or transport.inside.rank == 0


def begin_save(optimizers: Sequence[ConsensusOptimizer]) -> None:
    """Raise ``RankMismatchError`` on all ranks unless all of them are saving; collective."""
    for optimizer in optimizers[:1]:
        optimizer.connect()
        optimizer.workers.handshake(Call.SAVE)


def save(folder: str | Path, transport: Transport, parts: dict[str, Stateful]) -> None:
    """Write this worker's file atomically, without communication."""
    _write(folder, transport, {key: part.state_dict() for key, part in parts.items()})


def save_all(folder: str | Path, transport: Transport, parts: dict[str, Stateful]) -> None:
    """Write each worker's file, without frozen tensors that all workers share; collective."""
    optimizers = [part for part in parts.values() if isinstance(part, ConsensusOptimizer)]
    begin_save(optimizers)
    state = {
        key: own_state(part, optimizers, transport)
        if isinstance(part, nn.Module) and optimizers
        else part.state_dict()
        for key, part in parts.items()
    }
    with raise_on_all_ranks(transport, f"write {folder}"):
        _write(folder, transport, state)
        for file in Path(folder).glob("worker-*-of-*.pt"):
            if not file.match(f"*-of-{transport.size}.pt"):  # left by a run of another size
                file.unlink(missing_ok=True)


def _write(folder: str | Path, transport: Transport, state: dict[str, Any]) -> None:
    if is_writer(transport):
        Path(folder).mkdir(parents=True, exist_ok=True)
        write(Path(folder, name(transport)), state)


def load(
    folder: str | Path,
    transport: Transport,
    parts: dict[str, Stateful],
    load_mean: Callable[[], None] = lambda: None,
    reader: Callable[[Path], Any] = read,
) -> bool:
    """Read this worker's file; without one, warn that it starts from the mean, and return False.

    The framework has already loaded its checkpoint. ``load_mean`` loads the weights that it may
    have skipped, and is called only if the worker's file does not restore them.
    """
    file = Path(folder, name(transport))
    if not file.exists():
        warn(file)
        load_mean()
        return False
    state = reader(file)
    for key, part in parts.items():
        if isinstance(part, nn.Module):
            load_own_state(part, state[key], load_mean)
        elif key in state or isinstance(part, ConsensusOptimizer):  # a scaler may be new
            part.load_state_dict(state[key])
    return True


def own_state(
    model: nn.Module, optimizers: Iterable[ConsensusOptimizer], transport: Transport
) -> dict[str, Any]:
    """Return a model's state dict without frozen tensors that all workers share; collective."""
    begin_save(optimizers := list(optimizers))
    keep = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
    for optimizer in optimizers:
        held = (p for group in optimizer.param_groups for p in group["params"])
        keep += [p for p in held if p.requires_grad or p in optimizer.state]
    state = model.state_dict()
    return model_state.omit(state, model_state.common(state, transport, keep))


def load_own_state(
    model: nn.Module,
    state: dict[str, Any],
    load_mean: Callable[[], None] = lambda: None,
    strict: bool = True,
) -> None:
    """Load what :func:`own_state` returned into a model that holds the frozen tensors."""
    saved = dict(state)
    if model_state.fill(state, model.state_dict()):
        load_mean()
        state.update(saved)
        if changed := model_state.fill(state, model.state_dict()):
            warnings.warn(
                f"{len(changed)} frozen tensors, such as {changed[0]!r}, differ from those of the "
                "run that saved, and the checkpoint does not restore them; to continue that run, "
                "build the model from the same base, in the same dtype",
                stacklevel=2,
            )
    model_state.resize_buffers(model, state)
    model.load_state_dict(model_state.renamed(state, model), strict=strict)


def warn(place: object) -> None:
    """Warn that a worker's file is missing, so that it starts from the mean model."""
    warnings.warn(
        f"there is no {place}: this worker starts from the mean model and the optimizer state of "
        "worker 0; resume with as many workers as saved the checkpoint to continue exactly",
        stacklevel=3,
    )


def folder(parent: str | Path, worker: int) -> Path:
    """Return the folder of a sharded worker."""
    return Path(parent, f"replica_{worker}")


def note(parent: str | Path, workers: int, inside: str = "") -> None:
    """Record the number of saved workers in worker 0's folder, or in its subfolder ``inside``."""
    Path(folder(parent, 0), inside, "workers").write_text(f"{workers}\n")


def saved(parent: str | Path, inside: str = "") -> int:
    """Return the number of saved workers; 0 if there is no checkpoint."""
    record = Path(folder(parent, 0), inside, "workers")
    if record.is_file():
        return int(record.read_text())
    return len(list(Path(parent).glob(str(Path("replica_*", inside)))))
