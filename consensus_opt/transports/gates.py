"""A gate is a flag on the parameters' device: a round changes them only if it holds True.

None stands for an open gate. Ranks that hold the same weights have to use the same gate, and agree
on it where it lies, so that the host does not wait for a GPU.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport


def common_gate(
    levels: Iterable[Transport], gate: Tensor | None, device: torch.device
) -> Tensor | None:
    """Return a gate that is closed if that of any rank of these transports is; collective."""
    for level in (each for each in levels if each.size > 1):
        if device.type == "cpu":
            gate = all_open(gather_numbers(level, [gate is None or bool(gate)]))
            continue
        closed = torch.zeros(4, dtype=torch.float32, device=device)  # NCCL likes 16 bytes
        if gate is not None:
            closed.copy_(~gate)
        level.start_mean(closed, closed).wait()
        gate = closed[0] == 0
    return gate


def all_open(gates: Tensor) -> Tensor | None:
    """Return the gate that is open if all of these are."""
    gate = gates.all()
    return None if gate.is_cpu and gate else gate
