"""The interface between rounds and whatever holds the parameters.

An :class:`Engine` provides the tensors, the learning rate and the gradient norm, and is notified
when a round has changed the parameters. An adapter subclasses it for its framework.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends.route import Route
from consensus_opt.methods import Method
from consensus_opt.patching import find_caller
from consensus_opt.transports.tensors import can_be_averaged
from consensus_opt.transports.transport import Transport


class Counters(NamedTuple):
    """An object beside the optimizer, and the names of the numbers that tell its progress."""

    owner: Any
    names: list[str]

    @classmethod
    def of(cls, owner: Any, names: str) -> Counters:
        """Select those of the names, which spaces separate, that the object has."""
        return cls(owner, [name for name in names.split() if hasattr(owner, name)])


class Engine:
    """A torch optimizer, or an object with its attributes, which holds the parameters themselves.

    What is in ``param_groups`` is looked up each time, never copied (contract C5): engines,
    frameworks and ``load_state_dict`` replace it.
    """

    _lr_cache: tuple[list[tuple[int, int]], float] = [], 0.0
    """The versions of learning rates on a GPU, and their maximum."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer

    @property
    def state(self) -> Mapping[Any, Any]:
        """The state of the optimizer, by parameter."""
        return getattr(self.optimizer, "state", {})

    @property
    def base_optimizer(self) -> Any:
        """The optimizer that computes the update, inside whatever the engine wraps around it."""
        return self.optimizer

    def parameters(self) -> list[Tensor]:
        """Return all parameters, each once; those with ``requires_grad`` are averaged."""
        groups = self.optimizer.param_groups
        return list({id(p): p for group in groups for p in group["params"]}.values())

    def names(self) -> dict[int, str]:
        """Return by ``id`` the names of parameters, as far as the engine knows them."""
        groups = (group for group in self.optimizer.param_groups if "param_names" in group)
        pairs = (zip(group["params"], group["param_names"], strict=False) for group in groups)
        return {id(p): name for each in pairs for p, name in each}

    def is_private(self, tensor: Tensor) -> bool:
        """Tell whether a tensor is rank-local, by the attributes that DDP and MoE set."""
        flags = ("_ddp_ignored", "expert", "skip_allreduce")
        is_flagged = any(getattr(tensor, flag, False) for flag in flags)
        return is_flagged or not getattr(tensor, "allreduce", True)

    def start_values(self) -> list[Tensor]:
        """Return the tensors that are broadcast from worker 0 at the start."""
        return [p for p in self.parameters() if p.requires_grad or can_be_averaged(p)]

    def weights(self) -> list[Tensor]:
        """Return weights that the engine makes from its parameters, such as bf16 copies."""
        return []

    def lr(self) -> float:
        """Return the largest learning rate; None (learning-rate-free optimizers) counts as 0."""
        rates = [group.get("lr") for group in self.optimizer.param_groups]
        on_gpu = [rate for rate in rates if getattr(rate, "is_cuda", False)]
        versions = [(id(rate), rate._version) for rate in on_gpu]
        if on_gpu and versions != self._lr_cache[0]:  # this syncs the host, so it is cached
            stacked = torch.stack([rate.reshape(()).to(on_gpu[0]) for rate in on_gpu])
            self._lr_cache = versions, float(stacked.max())
        others = [float(rate or 0.0) for rate in rates if not getattr(rate, "is_cuda", False)]
        return max([*others, self._lr_cache[1]] if on_gpu else others)

    def is_adaptive(self) -> bool:
        """Guess from its settings whether the optimizer is adaptive, as Adam is."""
        return any("betas" in group or "eps" in group for group in self.optimizer.param_groups)

    def spell(self, name: str, value: object) -> str:
        """Return how the user sets an option here; warnings give their advice in this form."""
        return f"{name}={value!r}"

    def gradient_norm(self) -> float | None:
        """Return the norm of the whole replica's gradients in the last step; None to measure it."""
        return None

    def watch_clipping(self) -> None:
        """Prepare :meth:`has_clipped` for the coming update."""

    def has_clipped(self) -> Tensor | None:
        """Return a flag on any device if the engine itself may have clipped those gradients."""
        return None

    def begin_step(self) -> bool:
        """Start a step; return False if it must not advance the clock (contract C4).

        ``torch.distributed.checkpoint`` calls ``step()`` with zero gradients and a learning rate of
        0 on each rank whose optimizer has no state yet, to create state that it can save or load.
        """
        self._lr_cache = Engine._lr_cache  # a CUDA graph or ``.data`` changes no version
        module = sys.modules.get("torch.distributed.checkpoint.state_dict")
        if module is None or self.state:
            return True
        has_rate = any(g.get("lr") is None or g["lr"] for g in self.optimizer.param_groups)
        return has_rate or not find_caller(lambda frame: frame.f_globals is vars(module))

    def around_update(
        self, change: Callable[[Any], AbstractContextManager[None]]
    ) -> AbstractContextManager[None]:
        """Return a context manager that applies ``change`` to the base optimizer for its step.

        An engine whose step also runs a scheduler must keep the scheduler outside of ``change``.
        """
        return change(self.optimizer)

    def route(self, transport: Transport) -> Route | None:
        """Return the gradient route, if this engine averages gradients in a way of its own."""
        return None

    def check_method(self, method: Method) -> None:
        """Raise if a running job of this engine cannot change to a method."""

    def follow_method(self, method: Method) -> None:
        """Take note of the method, at the start and after each change."""

    def counters(self) -> list[Counters]:
        """Return what identical workers have to agree on, such as the engine's own loss scale."""
        return []

    @property
    def is_current(self) -> bool:
        """Whether the transport is that of the present workers, and no new one is to come."""
        return True

    def new_transport(self) -> Transport | None:
        """Return a transport if the workers have changed (elastic training)."""
        return None

    def refresh(self) -> None:
        """Rebuild or drop what the engine derives from its parameters: they have changed."""

    def refresh_before_step(self) -> None:
        """Like :meth:`refresh`, just before an inner update that may refresh anyway."""
        self.refresh()


class ReducingEngine(Engine):
    """An engine that reduces the gradients inside a replica itself, as FSDP and DeepSpeed do.

    A subclass overrides :meth:`route`.
    """


def has_setting(optimizer: Any, prefix: str) -> bool:
    """Tell whether a parameter group has a setting whose name begins so."""
    return any(str(key).startswith(prefix) for group in optimizer.param_groups for key in group)


def has_second_moment(group: Mapping[str, Any]) -> bool:
    """Tell whether a group's ``betas`` are Adam's; Lion has no eps, and two momenta."""
    return "eps" in group and len(group.get("betas") or ()) == 2
