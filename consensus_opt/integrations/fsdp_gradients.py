"""``quantized_gradients()`` under FSDP2: each rank averages its shard with its counterparts.

FSDP runs a parameter's post-accumulate-grad hooks when it has reduced its gradient. Buckets start
there, and not in ``set_all_reduce_hook``: FSDP reads the buffer as soon as that hook returns, so
over gloo nothing would overlap.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from weakref import WeakSet, ref

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from consensus_opt.quantized._buckets import HookedAverager
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.transports import Transport


class ShardAverager(HookedAverager):
    """Averages the gradients of sharded parameters over the replicas, for as long as it lives."""

    def __init__(
        self, model: nn.Module, parameters: list[Any], exchange: Exchange, transport: Transport
    ) -> None:
        self._groups = WeakSet(parameter_groups(model))  # they refer to the model
        for parameter in parameters:
            if parameter.is_floating_point():
                _check_device(parameter)
        super().__init__(parameters, exchange, transport)
        self.replicas = transport.size
        for group in self._groups:
            keep_divide_factor(group, self)

    def _make_plan(self) -> None:
        super()._make_plan()
        for group in self._groups:
            is_rescaled = isinstance(getattr(group, "_all_reduce_hook", None), _Rescale)
            factor = divide_factor(group)
            if factor is not None and not is_rescaled:
                raise ValueError(
                    f"FSDP's gradient divide factor is {factor}, and quantized_gradients() applies "
                    "it in FSDP's all-reduce hook, which has been replaced or is missing; call "
                    "set_all_reduce_hook() before fsdp.consensus(), with torch 2.7 or newer"
                )

    def _arrive(self, parameter: Any) -> None:
        """As under HSDP, ``set_requires_all_reduce(False)`` keeps a pass inside its replica."""
        if not self._groups or any(group.all_reduce_grads for group in self._groups):
            super()._arrive(parameter)

    def _may_still_change(self, parameter: Any) -> bool:
        return len(parameter._post_accumulate_grad_hooks) > 1  # the script's hooks may follow ours


def keep_divide_factor(group: Any, owner: Any) -> None:
    """Let a divide factor apply to the sum of ``owner.replicas`` replicas, while that lives."""
    if hasattr(group, "_all_reduce_hook"):  # torch 2.6 has none
        group._all_reduce_hook = _Rescale(group, owner)


class _Rescale:
    """An all-reduce hook that makes the mean of the replicas a sum, if a divide factor is set.

    HSDP divides the sum over all ranks by that factor, in place of their number. Only this hook
    sees a pass's gradient before FSDP adds it to those that have been averaged already.
    """

    def __init__(self, group: Any, owner: Any) -> None:
        # This is the script's hook, or the _Rescale of an earlier optimizer.
        earlier = group._all_reduce_hook
        self._scripts_hook: Any = getattr(earlier, "_scripts_hook", earlier)
        self._group = ref(group)
        self._owner = ref(owner)

    def __call__(self, reduced: Tensor) -> None:
        if reduced.is_cuda:  # with a hook, FSDP moves on to another stream, and may free it there
            reduced.record_stream(torch.cuda.current_stream(reduced.device))
        owner = self._owner()
        if owner is not None and divide_factor(self._group()) is not None:
            reduced.mul_(owner.replicas)
        if self._scripts_hook is not None:
            self._scripts_hook(reduced)


def divide_factor(group: Any) -> float | None:
    """Return the gradient divide factor that the script has set for a group, if any."""
    older = getattr(group, "reduce_scatter_divide_factor", None)
    return getattr(group, "gradient_divide_factor", older)


def parameter_groups(model: nn.Module) -> Iterator[Any]:
    """Yield FSDP's groups of parameters; in older releases of torch a module has at most one."""
    sharded = (module for module in model.modules() if isinstance(module, FSDPModule))
    states: dict[Any, None] = dict.fromkeys(module._get_fsdp_state() for module in sharded)
    for state in states:  # modules that were sharded in one call share theirs
        groups = getattr(state, "_fsdp_param_groups", None)
        yield from filter(None, [state._fsdp_param_group] if groups is None else groups)


def _check_device(parameter: Any) -> None:
    if (device := parameter.to_local().device.type) != parameter.device_mesh.device_type:
        raise ValueError(
            f"a parameter is on {device}, and quantized_gradients() needs it on the mesh's device, "
            f"{parameter.device_mesh.device_type}; leave offload_policy= out, or write "
            "controlled_streaming()"
        )
