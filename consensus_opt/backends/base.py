"""What the transports over torch.distributed, Horovod and MPI share."""

from __future__ import annotations

from abc import abstractmethod

import torch
from torch import Tensor

from consensus_opt.backends.process_groups import job_timeout
from consensus_opt.errors import TIMEOUT, integer, seconds
from consensus_opt.transports import Pending, all_reduce_bytes
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Then, arithmetic_dtype


class BackendTransport(PointToPoint):
    """A transport whose backend has an all-reduce.

    Args:
        timeout: Seconds to wait for a peer before ``PeerError`` is raised. By default 600, or
            the timeout of torch's default process group if that is longer.
        bucket_bytes: Size of a message.
    """

    def __init__(self, timeout: float | None, bucket_bytes: int) -> None:
        super().__init__()
        self.timeout = max(TIMEOUT, job_timeout()) if timeout is None else seconds(timeout)
        self.bucket_bytes = integer(bucket_bytes, "bucket_bytes", "bucket_bytes=8 << 20")

    @abstractmethod
    def start_sum(self, flat: Tensor) -> Pending:
        """Start to replace ``flat``, which is not in half precision, by its sum over the ranks."""

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        """Start an all-reduce of ``flat / size``; half precision is sent as fp32."""
        self.bytes_sent += all_reduce_bytes(flat, self.size)
        wide = arithmetic_dtype(flat.dtype)
        if wide == flat.dtype:
            return self.start_sum(torch.div(flat, self.size, out=out))
        scaled = flat.to(wide).div_(self.size)

        def store() -> None:
            out.copy_(scaled)

        return Then(self.start_sum(scaled), store)

    def gather(self, values: Tensor) -> Tensor:
        """Run :meth:`start_gather`, which each backend implements, and wait for it."""
        own = values.detach().cpu().contiguous()
        with torch.inference_mode(False):  # the backend's own thread may write to it
            rows = torch.empty((self.size, *own.shape), dtype=own.dtype, device="cpu")
        self.start_gather(own, rows).wait()
        return rows

    def __repr__(self) -> str:
        return f"{type(self).__name__}(rank {self.rank} of {self.size})"
