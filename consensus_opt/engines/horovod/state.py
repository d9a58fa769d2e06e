"""Horovod's functions that replace weights: ``broadcast_parameters`` and ``elastic.TorchState``.

Both write to a model without going through its optimizer. The optimizer has to know of that,
because the mean model may be in place, and the method's state may refer to the previous weights.
The method's state is reset if the weights were written after the last step, and the optimizer's
state was not loaded since that step.
"""

import copy
import io
import sys
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor

from consensus_opt.backends.gradients.coordinator import Call, in_scripts_call
from consensus_opt.backends.horovod.tensors import without_equal
from consensus_opt.backends.horovod.transport import allgather_values, hvd
from consensus_opt.checkpoint.files import allowing_numpy
from consensus_opt.optimizer import ConsensusOptimizer, state_dicts
from consensus_opt.patching import patched
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.transports import plain_values

OPTIMIZERS: WeakSet[ConsensusOptimizer] = WeakSet()
_elastic = hvd.elastic.state


def follow(optimizer: ConsensusOptimizer) -> None:
    """Notify an optimizer with a ``HorovodEngine`` whenever Horovod replaces its weights."""
    engine = optimizer.workers.engine
    optimizer.register_step_post_hook(lambda *_: engine.watch(True))
    optimizer.register_load_state_dict_post_hook(lambda _: engine.watch(False))
    OPTIMIZERS.add(optimizer)
    ours = {  # TorchState uses these handlers in place of Horovod's own
        _elastic.ModelStateHandler: _ModelHandler,
        _elastic.OptimizerStateHandler: _OptimizerHandler,
    }
    registry = _elastic.get_handler_registry()
    _elastic.set_handler_registry([(kind, ours.get(known, known)) for kind, known in registry])


@in_scripts_call(Call.COLLECTIVE)
def broadcast_parameters(params: Any, root_rank: int) -> None:
    """Broadcast as Horovod does; reset the method's state if the root has loaded only weights."""
    own = [optimizer for optimizer in OPTIMIZERS if optimizer.mean_model.in_place is None]
    written = _addresses(p for optimizer in own for p in optimizer.workers.engine.written())
    hvd.broadcast_parameters(without_equal(params), root_rank)
    entries = sorted(params.items()) if isinstance(params, dict) else params
    tensors = [entry[1] if isinstance(entry, tuple) else entry for entry in entries]
    loaded = [i for i, tensor in enumerate(tensors) if tensor.data_ptr() in written]
    loaded = allgather_values(loaded, "loaded")[root_rank]
    addresses = _addresses(tensors[i] for i in loaded)
    for optimizer in _optimizers_of(tensors):
        if addresses & _addresses(optimizer.workers.engine.parameters()):
            optimizer.reset_memory()
        optimizer.workers.engine.refresh()


@in_scripts_call(Call.COLLECTIVE)
def broadcast_state(
    optimizer: ConsensusOptimizer, root: int, state_dict: Callable[[], dict[str, Any]]
) -> None:
    """Give all ranks the root's state of the inner optimizer; collective over the whole job.

    The method's state differs from rank to rank, and may hold a round in flight. So each rank keeps
    its own if all ranks have stepped together since their last load. Otherwise all ranks load the
    root's, including a root that has stepped. The reason is that a load launches the saved round
    again, which either all ranks or none have to do.
    """
    engine = optimizer.workers.engine
    step = optimizer.clock if engine.is_watching and engine.is_current else None
    is_training = set(allgather_values(step, "steps")) == {step} != {None}
    is_root = hvd.rank() == root
    state: dict[str, Any] = {}
    if is_root and is_training:  # state_dict() would count as a save of one worker's model
        state = optimizer.workers.with_state(optimizer.inner.state_dict())
        del state[state_dicts.KEY]
    elif is_root:
        state = state_dict()
    file = _broadcast_saved(state, root)
    if is_root and (is_training or not engine.is_watching):
        return
    with allowing_numpy():
        state = plain_values.read(file)
    if is_training:
        _load_inner(optimizer, state)
    else:
        with patched(optimizer.mean_model, in_place=None):  # no parameter changes, also in eval()
            optimizer.load_state_dict(state)


def _broadcast_saved(state: dict[str, Any], root: int) -> io.BytesIO:
    """Return a file to which the root has saved its state."""
    file = io.BytesIO()
    if hvd.rank() == root:
        torch.save(state, file)
    length = allgather_values(file.tell(), "length")[root]
    file = file if hvd.rank() == root else io.BytesIO(bytes(length))
    for part in torch.split(torch.frombuffer(file.getbuffer(), dtype=torch.uint8), 1 << 30):
        hvd.broadcast_(part, root, "consensus_opt state")
    file.seek(0)
    return file


def _load_inner(optimizer: ConsensusOptimizer, state: dict[str, Any]) -> None:
    """Load the inner optimizer, and keep the control variates that the method stores in it."""
    own = control_variates.of(optimizer.workers.engine.state)
    optimizer.inner.load_state_dict(state_dicts.in_own_order(state, optimizer._worker))
    state_dicts.take_carried(optimizer.inner)
    control_variates.restore(optimizer.workers.engine.state, own)


class _ModelHandler(_elastic.ModelStateHandler):  # type: ignore[misc, name-defined]
    def restore(self) -> None:
        optimizers = _optimizers_of(self.value.state_dict().values())
        _release_peers(optimizers)
        _end_evaluation(optimizers)
        super().restore()
        for optimizer in optimizers:
            if optimizer.workers.engine.written():
                optimizer.reset_memory()  # if the state holds the optimizer, that is restored next

    def sync(self) -> None:
        _end_evaluation(_optimizers_of(self.value.state_dict().values()))
        broadcast_parameters(self.value.state_dict(), 0)


class _OptimizerHandler(_elastic.OptimizerStateHandler):  # type: ignore[misc, name-defined]
    def restore(self) -> None:
        _release_peers(OPTIMIZERS & {self.value})
        _end_evaluation(OPTIMIZERS & {self.value})
        super().restore()

    def sync(self) -> None:
        _end_evaluation(OPTIMIZERS & {self.value})
        super().sync()


def _release_peers(optimizers: Iterable[ConsensusOptimizer]) -> None:
    """After an error of Horovod, make the ranks that wait in a round fail too.

    Otherwise the reset would wait for them.
    """
    if isinstance(sys.exc_info()[1], hvd.HorovodInternalError):
        for optimizer in optimizers:
            optimizer.transport.abandon()


@torch.no_grad()
def _end_evaluation(optimizers: Iterable[ConsensusOptimizer]) -> None:
    """End ``optimizer.eval()``, but keep the mean model as the worker's own weights.

    The mean model is what a commit during the evaluation has saved.
    """
    states = {o: copy.deepcopy(o.state_dict()) for o in optimizers if o.mean_model.in_place}
    means = {t: t.clone() for o in states for t in _tensors(o) if not t.is_inference()}
    for optimizer in states:
        optimizer.train()
    for tensor, mean in means.items():
        tensor.copy_(mean)
    for optimizer, state in states.items():
        optimizer.load_state_dict(state)  # a round in flight starts again, from these weights
        optimizer.workers.engine.watch(True)


def _optimizers_of(tensors: Iterable[Tensor]) -> list[ConsensusOptimizer]:
    addresses = _addresses(tensors)
    return [optimizer for optimizer in OPTIMIZERS if addresses & _addresses(_tensors(optimizer))]


def _tensors(optimizer: ConsensusOptimizer) -> set[Tensor]:
    found = (t for model in optimizer.models for t in (*model.parameters(), *model.buffers()))
    return {*optimizer.workers.engine.parameters(), *found}


def _addresses(tensors: Iterable[Any]) -> set[int]:
    """Identify tensors by address: a state dict holds aliases of the model's tensors."""
    dense = (t for t in tensors if isinstance(t, Tensor) and t.layout == torch.strided)
    return {tensor.data_ptr() for tensor in dense} - {0}
