"""PyTorch's PowerSGD hook, as a baseline of `imagenet.py`."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel


class GroupInBf16:
    """Stands for the group of all ranks, and sends what the hook all-reduces in bf16.

    PyTorch's `bf16_compress_wrapper` sends as few bytes. But it also computes the factors and the
    error feedback in bf16, which is less accurate, and very slow on many CPUs.
    """

    def size(self) -> int:
        return dist.get_world_size()

    def allreduce(self, tensors: list[torch.Tensor], _options: object) -> SimpleNamespace:
        (tensor,) = tensors
        sent = dist.all_reduce(tensor.bfloat16(), async_op=True).get_future()
        received = sent.then(lambda done: [tensor.copy_(done.value()[0])])
        return SimpleNamespace(get_future=lambda: received)


def register_powersgd(
    model: DistributedDataParallel,
    rank: int,
    steps: int,
    start: int | None = None,
    bf16: bool = False,
) -> None:
    """Compress gradients to this matrix rank, after `start` steps that send all of them.

    By default, these are the first tenth of all `steps`, as PyTorch advises.
    """
    group = GroupInBf16() if bf16 else None
    state = PowerSGDState(group, rank, start_powerSGD_iter=start or max(2, steps // 10))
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
