"""Per-worker checkpoint files, which are needed because workers differ between rounds.

The framework saves the mean model, and each worker saves one file next to it. A run with the same
number of workers resumes bitwise identically; any other starts from the mean. Frozen tensors that
are identical on all workers are omitted: the framework's checkpoint or the base model has them.

With ``quantized_gradients()`` the framework's checkpoint holds the weights and the optimizer of
every worker. Each rank's file then adds only its residuals and buffers. It is written without
communication, and may be missing: a script may save on rank 0 alone.

A file of another save counts as missing (``worker_marks.py``). Sharded replicas are saved in one
folder each (``replica_folders.py``).
"""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from torch import Tensor, nn

from consensus_opt import log
from consensus_opt.checkpoint import model_state, read, worker_name, write
from consensus_opt.checkpoint.files import intact
from consensus_opt.integrations import worker_marks
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks


class Stateful(Protocol):
    """A model, an optimizer or a GradScaler."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state_dict: Any, /) -> Any: ...


class File(NamedTuple):
    """The file that a rank reads, among all files of a checkpoint, and whether it writes it too."""

    number: int
    total: int
    is_writer: bool = True

    @property
    def name(self) -> str:
        return worker_name(self.number, self.total)


def own_file(transport: Transport, parts: Iterable[object]) -> File:
    """Return this rank's file. The ranks of a worker share one, unless they have residuals."""
    if not isinstance(transport, HierarchicalTransport):
        return File(transport.rank, transport.size)
    inside = transport.inside
    if are_identical(parts):
        return File(transport.rank * inside.size + inside.rank, transport.size * inside.size)
    return File(transport.rank, transport.size, inside.rank == 0)


def are_identical(parts: Iterable[object]) -> bool:
    """Return whether the optimizers among these parts keep all workers identical."""
    methods = [part.method for part in parts if isinstance(part, ConsensusOptimizer)]
    return bool(methods) and all(method.keeps_workers_identical for method in methods)


def needing_mean(optimizers: Iterable[ConsensusOptimizer]) -> list[ConsensusOptimizer]:
    """Return the optimizers that have to form the mean model before it is evaluated or saved.

    These are the optimizers whose workers differ, and schedule-free optimizers, which evaluate
    other weights than they train. For the others, the framework does what it does under DDP.
    """
    return [
        optimizer
        for optimizer in optimizers
        if not optimizer.workers.keeper.are_identical or hasattr(optimizer.inner, "eval")
    ]


def own_part(part: Stateful) -> Any:
    """Return a state dict, without the state of an inner optimizer that all ranks have."""
    state = part.state_dict()
    is_shared = isinstance(part, ConsensusOptimizer) and not needing_mean([part])
    return {KEY: state[KEY]} if is_shared else state


def has_only_residuals(states: Sequence[dict[str, Any]]) -> bool:
    """Tell whether :func:`own_part` has left the inner optimizer out of all these state dicts."""
    return bool(states) and all(state.keys() == {KEY} for state in states)


def begin_save(optimizers: Sequence[ConsensusOptimizer]) -> None:
    """Raise ``RankMismatchError`` on all ranks unless all of them are saving; collective."""
    differing = needing_mean(optimizers)
    if differing:
        optimizer = differing[0]
        optimizer.connect()
        optimizer.workers.handshake(Call.SAVE)


def save_all(folder: str | Path, transport: Transport, parts: dict[str, Stateful]) -> None:
    """Write each worker's file, without tensors that all share; collective if workers differ."""
    optimizers = [part for part in parts.values() if isinstance(part, ConsensusOptimizer)]
    begin_save(optimizers)
    state = {
        key: own_state(part, optimizers, transport)
        if isinstance(part, nn.Module) and optimizers
        else own_part(part)
        for key, part in parts.items()
    }
    own = own_file(transport, optimizers)
    # Identical workers do not tell each other of errors, because rank 0 may be saving alone.
    if optimizers and not needing_mean(optimizers):
        writers: Transport = SoloTransport()
        state = worker_marks.with_weights(state, parts.values())
    else:
        writers = transport
        state = worker_marks.with_mark(state, Path(folder), transport)
    with raise_on_all_ranks(writers, f"write {folder}"):
        if own.is_writer:
            Path(folder).mkdir(parents=True, exist_ok=True)
            write(Path(folder, own.name), state)
        for file in Path(folder).glob("worker-*-of-*.pt"):
            if not file.match(f"*-of-{own.total}.pt"):  # left by a run of another size
                file.unlink(missing_ok=True)


def load(
    folder: str | Path,
    transport: Transport,
    parts: dict[str, Stateful],
    load_mean: Callable[[], None] = lambda: None,
    reader: Callable[[Path], Any] = read,
) -> None:
    """Read this worker's file; without one, warn that it starts from the mean.

    This is collective if the workers differ. A damaged file raises on all ranks.

    The framework has already loaded its checkpoint. ``load_mean`` loads the weights that it may
    have skipped, and is called only if the worker's file does not restore them.
    """
    own = own_file(transport, parts.values())
    file = Path(folder, own.name)
    is_mean = are_identical(parts.values())
    # Identical workers send no message, because a script may load on rank 0 alone.
    with raise_on_all_ranks(SoloTransport() if is_mean else transport, f"load {folder}"):
        for other in sorted(Path(folder).glob(f"worker-*-of-{own.total}.pt")) if is_mean else ():
            intact(other, with_tensors=False)
        found = intact(file) if file.exists() else None
    if found is None:
        if not is_mean:
            warn(file)
        load_mean()
        return
    state = reader(found)
    optimizers = {key: part for key, part in parts.items() if isinstance(part, ConsensusOptimizer)}
    is_addition = has_only_residuals([state[key] for key in optimizers])
    if is_addition:  # the framework's checkpoint has the weights and the optimizer's state
        load_mean()
        if any(state[key][KEY]["clock"] != each.clock for key, each in optimizers.items()):
            return  # rank 0 alone has saved over an earlier checkpoint
        if worker_marks.is_of_other_weights(state, parts.values()):
            return
    elif worker_marks.is_of_other_save(state, Path(folder, worker_name(0, own.total))):
        warn(f"{file} saved with this checkpoint, only one of another save")
        load_mean()
        return
    for key, part in parts.items():
        if isinstance(part, nn.Module) and is_addition:
            load_local_tensors(part, state[key])
        elif isinstance(part, nn.Module):
            load_own_state(part, state[key], load_mean)
        elif isinstance(part, ConsensusOptimizer) or (key in state and not is_mean):
            part.load_state_dict(state[key])  # a scaler may be new; identical workers share one


def own_state(
    model: nn.Module, optimizers: Iterable[ConsensusOptimizer], transport: Transport
) -> dict[str, Any]:
    """Return a model's state dict without tensors that all share; collective if workers differ."""
    differing = needing_mean(optimizers)
    if not differing:
        state = model.state_dict()
        return {name: state[name] for name in _local_names(model)}
    begin_save(differing)
    keep = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
    for optimizer in differing:
        held = (p for group in optimizer.param_groups for p in group["params"])
        keep += [p for p in held if p.requires_grad or p in optimizer.state]
    state = model.state_dict()
    common = model_state.common(state, transport, keep)
    return model_state.omit(state, common)


def _local_names(model: nn.Module) -> list[str]:
    """Name the entries of a state dict in which the ranks of DDP may differ."""
    buffers = {id(buffer) for buffer in model.buffers()}
    return [
        name
        for name, value in model.state_dict(keep_vars=True).items()
        if id(value) in buffers or hasattr(value, "_ddp_ignored") or not isinstance(value, Tensor)
    ]


def load_local_tensors(model: nn.Module, state: dict[str, Any]) -> None:
    """Load this rank's buffers, and the parameters that DDP ignores; the rest stays as it is."""
    model_state.resize_buffers(model, state)
    state = model_state.renamed(state, model)
    names = (state.keys() & _local_names(model)) - set(model_state.omitted(state))
    model.load_state_dict({name: state[name] for name in names}, strict=False)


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
            log.warn(
                f"{len(changed)} frozen tensors, such as {changed[0]!r}, differ from those of the "
                "run that saved, and the checkpoint does not restore them; to continue that run, "
                "build the model from the same base, in the same dtype",
                stacklevel=2,
            )
    model_state.resize_buffers(model, state)
    model.load_state_dict(model_state.renamed(state, model), strict=strict)


def warn(place: object) -> None:
    """Warn that a worker's file is missing, so that it starts from the mean model."""
    log.warn(
        f"there is no {place}: this worker starts from the mean model and the optimizer state of "
        "worker 0; resume with as many workers as saved the checkpoint to continue exactly",
        stacklevel=3,
    )
