"""PyTorch's PowerSGD hook, as a baseline of `imagenet.py`."""

from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel


def register_powersgd(
    model: DistributedDataParallel, rank: int, steps: int, start: int | None = None
) -> None:
    """Compress gradients to this matrix rank, after `start` steps in fp32.

    By default, these are the first tenth of all `steps`, as PyTorch advises.
    """
    state = PowerSGDState(None, rank, start_powerSGD_iter=start or max(2, steps // 10))
    thread = ThreadPoolExecutor(1)

    def in_order(
        state: PowerSGDState, bucket: dist.GradBucket
    ) -> torch.futures.Future[torch.Tensor]:
        """Over gloo, the hook mixes up the messages of buckets that are in flight together.

        So one thread averages them one after the other, still beside the backward pass.
        """
        started = torch.futures.Future()
        averaged = started.then(lambda _: powerSGD_hook(state, bucket).wait())
        thread.submit(started.set_result, None)
        return averaged

    model.register_comm_hook(state, in_order if dist.get_backend() == "gloo" else powerSGD_hook)
