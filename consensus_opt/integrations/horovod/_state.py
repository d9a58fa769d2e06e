"""Horovod's functions that replace weights: ``broadcast_parameters`` and ``elastic.TorchState``.

Both write to a model without its optimizer, which has to know: the mean model may be in place, and
the method's state may refer to the previous weights. That state is reset if the weights were
written after the last step, and the optimizer's state was not loaded since that step.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor

from consensus_opt.backends.horovod import hvd
from consensus_opt.optimizer import ConsensusOptimizer

OPTIMIZERS: WeakSet[ConsensusOptimizer] = WeakSet()
_elastic = hvd.elastic.state


def follow(optimizer: ConsensusOptimizer) -> None:
    """Notify an optimizer with a ``HorovodEngine`` whenever Horovod replaces its weights."""
    engine = optimizer.workers.engine
    optimizer.register_step_post_hook(lambda *_: engine.watch(True))
    optimizer.register_load_state_dict_post_hook(lambda _: engine.watch(False))
    OPTIMIZERS.add(optimizer)
    _register_handlers()


def broadcast_parameters(params: Any, root_rank: int) -> None:
    """Horovod's function; resets the method's state if the root has loaded only weights."""
    own = [each for each in OPTIMIZERS if each.mean_model.in_place is None]
    written = _addresses(p for each in own for p in each.workers.engine.written())
    if isinstance(params, list):  # unnamed calls would not match: see _with_default_name
        params = [p if isinstance(p, tuple) else (f"unnamed {i}", p) for i, p in enumerate(params)]
    hvd.broadcast_parameters(params, root_rank)
    tensors = [p for _, p in (sorted(params.items()) if isinstance(params, dict) else params)]
    loaded = [i for i, tensor in enumerate(tensors) if tensor.data_ptr() in written]
    loaded = hvd.broadcast_object(loaded, root_rank, "consensus_opt loaded")
    addresses = _addresses(tensors[i] for i in loaded)
    for optimizer in _optimizers_of(tensors):
        if addresses & _addresses(optimizer.workers.engine.parameters()):
            optimizer.reset_memory()
        optimizer.workers.engine.refresh()


def _register_handlers() -> None:
    """Let ``TorchState`` use the handlers below in place of Horovod's own."""
    ours = {
        _elastic.ModelStateHandler: _ModelHandler,
        _elastic.OptimizerStateHandler: _OptimizerHandler,
    }
    registry = _elastic.get_handler_registry()
    _elastic.set_handler_registry([(kind, ours.get(known, known)) for kind, known in registry])


class _ModelHandler(_elastic.ModelStateHandler):  # type: ignore[misc, name-defined]
    def restore(self) -> None:
        optimizers = _optimizers_of(self.value.state_dict().values())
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
        _end_evaluation(OPTIMIZERS & {self.value})
        super().restore()

    def sync(self) -> None:
        _end_evaluation(OPTIMIZERS & {self.value})
        super().sync()


@torch.no_grad()
def _end_evaluation(optimizers: Iterable[ConsensusOptimizer]) -> None:
    """Leave ``eval()`` with the mean model as the worker's own, which is what a commit saves."""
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
    return [each for each in OPTIMIZERS if addresses & _addresses(_tensors(each))]


def _tensors(optimizer: ConsensusOptimizer) -> set[Tensor]:
    found = (t for model in optimizer.models for t in (*model.parameters(), *model.buffers()))
    return {*optimizer.workers.engine.parameters(), *found}


def _addresses(tensors: Iterable[Any]) -> set[int]:
    """Identify tensors by address: a state dict holds aliases of the model's tensors."""
    dense = (t for t in tensors if isinstance(t, Tensor) and t.layout == torch.strided)
    return {tensor.data_ptr() for tensor in dense} - {0}
