"""``quantized_gradients()`` under FSDP2: each rank averages its shard with its counterparts.

FSDP runs a parameter's post-accumulate-grad hooks when it has reduced its gradient. A bucket starts
there, and the end of the backward pass waits for all. ``set_all_reduce_hook`` cannot do that: FSDP
reads the buffer as soon as that hook returns, so over gloo nothing would overlap.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor

from consensus_opt.integrations.gradient_hooks import HookedAverager
from consensus_opt.transports import Transport
from consensus_opt.transports.quantized.exchange import Exchange


class ShardAverager(HookedAverager):
    """Averages the gradients of sharded parameters over the replicas, for as long as it lives."""

    def __init__(self, parameters: Iterable[Any], exchange: Exchange, transport: Transport) -> None:
        parameters = list(parameters)
        for parameter in parameters:
            if parameter.is_floating_point():
                _check_device(parameter)
        super().__init__(parameters, exchange, transport)

    def _local(self, tensor: Any) -> Tensor:
        shard: Tensor = tensor.to_local()
        return shard


def _check_device(parameter: Any) -> None:
    if (device := parameter.to_local().device.type) != parameter.device_mesh.device_type:
        raise ValueError(
            f"a parameter is on {device}, and quantized_gradients() needs it on the mesh's device, "
            f"{parameter.device_mesh.device_type}; leave offload_policy= out, or write "
            "controlled_streaming()"
        )
