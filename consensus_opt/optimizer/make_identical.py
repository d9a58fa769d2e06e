"""Makes the state of workers identical, before a method that needs that.

From then on nothing pulls the workers together. So whatever enters an update has to agree: the
optimizer's state, the numbers in its groups, the schedulers and the loss scale. All calls here are
collective.
"""

import json
from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.utils._pytree import keystr, tree_leaves, tree_leaves_with_path

from consensus_opt.compression.parameters.mixing import transfers
from consensus_opt.rounds.extensions.optimizer_state import averaged_state
from consensus_opt.transports.pipeline import Pipeline, broadcast
from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.transports.tensors import can_be_averaged, distinct, layout
from consensus_opt.worker.alignment import differing
from consensus_opt.worker.context import Context
from consensus_opt.worker.engine import Counters
from consensus_opt.worker.handshake import common


@torch.no_grad()
def make_identical(
    context: Context,
    parameters: Sequence[Tensor],
    scalers: Sequence[GradScaler],
    counters: Sequence[Counters],
) -> None:
    """Average the moments of these parameters, and take all other state from worker 0."""
    with context.guard.hold():
        _drop_unmatched_state(context, parameters)
        moments = list(chain(*averaged_state(context.engine.state, parameters)))
        average_differing(context, moments)
        _broadcast_other_state(context, parameters, averaged=moments)
        _broadcast_loss_scale(context, scalers)
        _broadcast_counters(context, counters)


@torch.no_grad()
def average_differing(context: Context, tensors: Sequence[Tensor]) -> None:
    """Give all ranks the mean of those tensors in which they differ; the caller holds the guard."""
    for level in context.transport.levels():
        buckets = context.cut(differing(tensors, [level], context.shards))
        Pipeline(transfers(level, buckets, None), level.window).wait()
        buckets.store()


def _drop_unmatched_state(context: Context, parameters: Sequence[Tensor]) -> None:
    """Let the state of a parameter start anew, if some workers have never had its gradient."""
    state: Any = context.engine.state
    texts = [f"{number} {_structure(state.get(p, {}))}" for number, p in enumerate(parameters)]
    matching = set(common(context.transport.levels(), texts))
    for parameter, text in zip(parameters, texts, strict=True):
        if text not in matching:
            state.pop(parameter, None)


def _broadcast_other_state(
    context: Context, parameters: Sequence[Tensor], averaged: Sequence[Tensor]
) -> None:
    """Take worker 0's state where it is not ``averaged``, such as counters and preconditioners."""
    if context.transport.batch:  # stacked workers have one optimizer, and so share that state
        return
    states = [context.engine.state.get(p, {}) for p in parameters]
    done = set(map(id, averaged))
    groups = context.engine.optimizer.param_groups
    settings = [value for group in groups for value in group.values()]  # a rate may be a tensor
    tensors = distinct(leaf for leaf in (*tree_leaves(states), *settings) if torch.is_tensor(leaf))
    others = [tensor for tensor in tensors if id(tensor) not in done and can_be_averaged(tensor)]
    for level in context.transport.levels():
        broadcast(level, context.cut(others))
    holders = [holder for holder in (*states, *groups) if isinstance(holder, dict)]
    own = [{k: v for k, v in holder.items() if _is_numeric(v)} for holder in holders]
    agreed = _of_worker_0(context, own)
    for holder, numbers in zip(holders, agreed, strict=True):
        holder.update({k: tuple(v) if isinstance(v, list) else v for k, v in numbers.items()})


def _is_numeric(value: object) -> bool:
    """Recognize a number, or a tuple of them such as ``betas``, which a scheduler may change."""
    parts = value if isinstance(value, tuple) else (value,)
    return all(isinstance(each, int | float) for each in parts)


def _broadcast_loss_scale(context: Context, scalers: Sequence[GradScaler]) -> None:
    """Give each ``GradScaler`` the scale and the growth tracker that it has on worker 0."""
    states = _of_worker_0(context, [scaler.state_dict() for scaler in scalers])
    for scaler, state in zip(scalers, states, strict=False):
        scaler.load_state_dict(state)


def _broadcast_counters(context: Context, counters: Sequence[Counters]) -> None:
    """Take worker 0's progress: a worker that has overflowed may have skipped a scheduler step."""
    own = [
        (type(owner).__name__, {name: getattr(owner, name) for name in names})
        for owner, names in counters
    ]
    agreed = _of_worker_0(context, own)
    if [kind for kind, _ in agreed] != [kind for kind, _ in own]:
        return
    for (owner, _), (_, values) in zip(counters, agreed, strict=True):
        for name, value in values.items():
            setattr(owner, name, value)


def _structure(state: object) -> list[str]:
    leaves = tree_leaves_with_path(state)
    return [keystr(path) + layout(leaf) for path, leaf in leaves if isinstance(leaf, Tensor)]


def _of_worker_0(context: Context, value: object) -> Any:
    text = json.dumps(value, default=float)
    for level in context.transport.levels():
        text = gather_texts(level, text)[0]
    return json.loads(text)
