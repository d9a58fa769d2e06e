"""A flag that may lie on a GPU, where ranks agree on it without letting the host wait.

None stands for True, and needs no operation at all. A streamed round has such a flag, which tells
whether it may change the parameters. Ranks that hold the same weights have to agree on it.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport


def true_on_all_ranks(
    levels: Iterable[Transport], flag: Tensor | None, device: torch.device
) -> Tensor | None:
    """Return a flag that is False if that of any rank of these transports is; collective."""
    for level in levels:
        if level.size == 1:
            continue
        if device.type == "cpu":
            flag = all_true(gather_numbers(level, [flag is None or bool(flag)]))
            continue
        is_false = torch.zeros(4, dtype=torch.float32, device=device)  # NCCL likes 16 bytes
        if flag is not None:
            is_false.copy_(~flag)
        level.start_mean(is_false, is_false).wait()
        flag = is_false[0] == 0
    return flag


def all_true(flags: Tensor) -> Tensor | None:
    """Return the flag that is True if all of these are."""
    flag = flags.all()
    return None if flag.is_cpu and flag else flag
