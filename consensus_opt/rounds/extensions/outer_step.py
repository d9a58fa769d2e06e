"""The outer step of DiLoCo and SlowMo: the change since the last round is the pseudo-gradient."""

from typing import Any

import torch

from consensus_opt.methods.outer import Outer
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.transports.buckets import Buckets


class OuterStep(Extension):
    """Steps an outer optimizer. Memory: its state, and the parameters after the last round."""

    def __init__(self, outer: Outer) -> None:
        self._outer = outer
        self._saved: dict[str, Any] = {}

    def after_round(
        self, context: RoundContext, state: RoundState, plan: Plan, x: Buckets
    ) -> Changes:
        """Replace the workers' mean ``x`` by the result of the outer optimizer's step."""
        start = state.buffers.get("start", x)
        if not x.rows:
            return {}
        if state.outer is not self._saved:  # the first round, or the state was loaded or reset
            self._optimizer = self._restored(state.outer, start)
        (group,), held = self._optimizer.param_groups, self._optimizer.state
        group["params"] = start.tensors  # layers may be frozen, and others added
        for gone in {*held} - {*start.tensors}:
            del held[gone]
        self._step(group, start, x, plan.lr)
        owners = zip(map(id, start.owners), start.tensors, strict=True)
        self._saved = {
            "kind": kind(self._optimizer),
            "group": {name: value for name, value in group.items() if name != "params"},
            "values": {owner: held[before] for owner, before in owners if before in held},
        }
        return {"outer": self._saved}

    def _restored(self, saved: dict[str, Any] | None, start: Buckets) -> torch.optim.Optimizer:
        optimizer = self._outer.optimizer(start.tensors)
        if saved is not None:
            held = {i: saved["values"].get(id(owner), {}) for i, owner in enumerate(start.owners)}
            group = optimizer.param_groups[0] | saved["group"] | {"params": list(held)}
            optimizer.load_state_dict({"state": held, "param_groups": [group]})
        return optimizer

    def _step(self, group: dict[str, Any], start: Buckets, x: Buckets, lr: float) -> None:
        torch._foreach_neg_(x.rows)
        torch._foreach_add_(x.rows, start.rows)
        if self._outer.follows_lr:
            initial = group.setdefault("initial_lr", group["lr"])
            lr = lr or group["lr"] / initial  # if the learning rate is 0, use the last one
            group["lr"] = lr * initial
            torch._foreach_div_(x.rows, lr)
        for before, change in zip(start.tensors, x.rows, strict=True):
            before.grad = change
        self._optimizer.step()
        for before in start.tensors:
            before.grad = None
        x.copy_(start)


def kind(optimizer: torch.optim.Optimizer) -> str:
    """Describe an optimizer's class and options, for a checkpoint."""
    return f"{type(optimizer).__name__} {optimizer.defaults}"
