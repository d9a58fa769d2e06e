"""The interface between a worker and whatever holds its parameters.

An :class:`Engine` provides the tensors, the learning rate and the gradient norm, and is notified
when the method has changed the parameters. An adapter subclasses it for its framework.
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
    """An object that counts progress, such as a scheduler, and the names of its counters."""

    owner: object
    names: list[str]

    @classmethod
    def of(cls, owner: object, names: str) -> Counters:
        """Return the counters that ``owner`` has, out of ``names``, which spaces separate."""
        return cls(owner, [name for name in names.split() if hasattr(owner, name)])


class Engine:
    """The engine for a torch optimizer, or a similar object, that updates the model directly.

    What is in ``param_groups`` is looked up each time, never copied (contract C5): engines,
    frameworks and ``load_state_dict`` replace it.
    """

    _lr_cache: tuple[list[tuple[int, int]], float] = [], 0.0
    """The ``id`` and version of each learning rate that is a GPU tensor, and the largest rate."""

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
        return {id(p): name for of_group in pairs for p, name in of_group}

    def is_private(self, tensor: Tensor) -> bool:
        """Tell whether a tensor is rank-local, by the attributes that DDP and MoE set."""
        flags = ("_ddp_ignored", "expert", "skip_allreduce")
        is_flagged = any(getattr(tensor, flag, False) for flag in flags)
        return is_flagged or not getattr(tensor, "allreduce", True)

    def start_values(self) -> list[Tensor]:
        """Return the tensors that are broadcast from worker 0 at the start."""
        return [p for p in self.parameters() if p.requires_grad or can_be_averaged(p)]

    def weights(self) -> list[Tensor]:
        """Return the weights that the engine derives from its parameters, such as bf16 copies."""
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
        """Return the gradient norm of the whole replica in the last step, if the engine knows it.

        With None, the caller measures the norm itself.
        """
        return None

    def watch_clipping(self) -> None:
        """Prepare :meth:`has_clipped` for the coming update."""

    def has_clipped(self) -> Tensor | None:
        """Return a tensor that tells whether the engine clipped the last step's gradients.

        The tensor may be on any device. The result is None if the engine does not clip.
        """
        return None

    def begin_step(self) -> bool:
        """Start a step; return False if it must not advance the clock (contract C4).

        ``torch.distributed.checkpoint`` calls ``step()`` with zero gradients and a learning rate of
        0 on each rank whose optimizer has no state yet, to create state that it can save or load.
        """
        # Read the rates again: a write by a CUDA graph or through ``.data`` changes no version.
        self._lr_cache = Engine._lr_cache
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
        """Return the gradient route, if this engine averages gradients in a way of its own.

        The route is the object that decides which ranks average their gradients.
        """
        return None

    def check_method(self, method: Method) -> None:
        """Raise if a running job of this engine cannot change to a method."""

    def follow_method(self, method: Method) -> None:
        """Take note of the method, at the start and after each change."""

    def counters(self) -> list[Counters]:
        """Return the counters that identical workers must share, such as a loss scale."""
        return []

    @property
    def is_current(self) -> bool:
        """Whether the transport still connects the present workers, and needs no replacement."""
        return True

    def new_transport(self) -> Transport | None:
        """Return a transport if the workers have changed (elastic training)."""
        return None

    def refresh(self) -> None:
        """Rebuild or drop what the engine derives from its parameters, after they were written."""

    def refresh_before_step(self) -> None:
        """Like :meth:`refresh`, just before an inner update that may refresh anyway."""
        self.refresh()


class ReducingEngine(Engine):
    """An engine that reduces the gradients inside a replica itself, as FSDP and DeepSpeed do.

    A subclass overrides :meth:`route`.
    """


def has_setting(optimizer: Any, prefix: str) -> bool:
    """Tell whether any parameter group has a setting whose name begins with ``prefix``."""
    return any(str(key).startswith(prefix) for group in optimizer.param_groups for key in group)


def has_second_moment(group: Mapping[str, Any]) -> bool:
    """Tell whether a parameter group has Adam's settings, and thus a second moment.

    Two ``betas`` are not enough: Lion has two as well, both for its momentum, but it has no eps.
    """
    return "eps" in group and len(group.get("betas") or ()) == 2
