"""What the transports over torch.distributed, Horovod and MPI share."""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends import traffic
from consensus_opt.backends.process_groups import job_timeout
from consensus_opt.errors import TIMEOUT, PeerError, integer, seconds
from consensus_opt.transports import Pending, all_reduce_bytes
from consensus_opt.transports.point_to_point import Message, PointToPoint
from consensus_opt.transports.tensors import is_capturing
from consensus_opt.transports.transport import Then, arithmetic_dtype


class HostStaging:
    """Host buffers for the GPU tensors of one operation; ``staging[tensor]`` is what to pass on.

    Buffers are pinned and copies asynchronous, on the current stream. The host waits once, and for
    that stream alone: in a background round it is the side stream, so the model goes on computing.

    Args:
        inputs: Tensors that the operation reads; they are copied to the host now.
        outputs: Tensors that it writes; :meth:`copy_back` fills them.
        needs_host: Tells which of them the backend cannot use directly.
    """

    def __init__(
        self,
        inputs: Sequence[Tensor],
        outputs: Sequence[Tensor],
        needs_host: Callable[[Tensor], bool],
    ) -> None:
        read = {_address(t): t for t in inputs if needs_host(t)}  # gossip sends one to many peers
        self._written = {_address(t): t for t in outputs if needs_host(t)}
        self._buffers = {
            address: torch.empty(t.shape, dtype=t.dtype, device="cpu", pin_memory=t.is_cuda)
            for address, t in (read | self._written).items()
        }
        for tensor in read.values():
            self[tensor].copy_(tensor, non_blocking=tensor.is_cuda)
        for device in {tensor.device for tensor in read.values() if tensor.is_cuda}:
            torch.cuda.current_stream(device).synchronize()

    def __getitem__(self, tensor: Tensor) -> Tensor:
        return self._buffers.get(_address(tensor), tensor)

    def copy_back(self) -> None:
        """Queue the copies to the outputs; torch reuses no pinned buffer before they are done."""
        for tensor in self._written.values():
            tensor.copy_(self[tensor], non_blocking=tensor.is_cuda)


def _address(tensor: Tensor) -> tuple[int, int]:
    return tensor.data_ptr(), tensor.nbytes


class BackendTransport(PointToPoint):
    """A transport whose backend has an all-reduce."""

    starts_in_thread = True
    peer_error = PeerError
    job_ranks: Sequence[int] = range(2**31)
    """For each of its ranks, the rank in the whole job, by which users find a log."""
    beside_nccl = False
    """Whether torch's NCCL may be using the GPU: a second library there could deadlock with it."""
    _liveness: Any = None

    def __init__(self, timeout: float | None, bucket_bytes: int) -> None:
        super().__init__()
        self.timeout = max(TIMEOUT, job_timeout()) if timeout is None else seconds(timeout)
        self.bucket_bytes = integer(bucket_bytes, "bucket_bytes", "bucket_bytes=8 << 20")

    @abstractmethod
    def start_sum(self, flat: Tensor) -> Pending:
        """Start to replace ``flat``, which is not in half precision, by its sum over the ranks."""

    @abstractmethod
    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        """Start to all-gather a few CPU values into the rows of ``out``."""

    @abstractmethod
    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        """Start to broadcast bytes that lie where the backend can use them."""

    @abstractmethod
    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        """Start messages that lie where the backend can use them."""

    def start_patient_gather(self, values: Tensor, out: Tensor) -> Pending:
        """As :meth:`start_gather`, for ranks that may start it more than the timeout apart.

        Wait for it only once all have started it. Most backends count their timeout from there.
        """
        return self.start_gather(values, out)

    @property
    def store(self) -> Any:
        """A store that all ranks reach while a call of theirs is stuck, if there is one."""
        return None if self._liveness is None else self._liveness.store

    def _count(self, size: int) -> None:
        """Count the bytes that this rank sends in an operation that starts."""
        traffic.count(self.job_ranks[: self.size], size)

    def drop_messages(self) -> None:
        """Give up the operations in flight, if this backend would wait for them at exit."""

    def split(self, groups: Sequence[Sequence[int]]) -> BackendTransport:
        """Return a transport over this rank's group in a partition of the ranks; collective."""
        raise NotImplementedError(f"{self!r} cannot be split into workers; leave replica_size out")

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        """Start an all-reduce of ``flat / size``; half precision is sent as fp32."""
        if is_capturing(flat.device):
            self.keep_for_replays(flat, out)
        self.bytes_sent += all_reduce_bytes(flat, self.size)
        wide = arithmetic_dtype(flat.dtype)
        if wide == flat.dtype:
            return self.start_sum(torch.div(flat, self.size, out=out))
        scaled = flat.to(wide).div_(self.size)

        def store() -> None:
            out.copy_(scaled)
            if scaled.is_cuda:
                # This may run on a side stream, so the memory must not be reused yet.
                scaled.record_stream(torch.cuda.current_stream(scaled.device))

        return Then(self.start_sum(scaled), store)

    def gather(self, values: Tensor) -> Tensor:
        self.wait_for_round()
        own = values.detach().cpu().contiguous()
        with torch.inference_mode(False):  # the backend's own thread may write to it
            rows = torch.empty((self.size, *own.shape), dtype=own.dtype, device="cpu")
        self.start_gather(own, rows).wait()
        return rows

    def post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        self._count(sum(data.nbytes for _, data in sends))
        inputs, outputs = ([data for _, data in each] for each in (sends, receives))
        host = HostStaging(inputs, outputs, self._posts_from_host)
        staged = ([(peer, host[data]) for peer, data in each] for each in (sends, receives))
        return Then(self._post(*staged), host.copy_back)

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        self.wait_for_round()
        host = HostStaging([flat] if source == self.rank else [], [flat], self._needs_host)
        self._broadcast_each({source: host[flat]})
        host.copy_back()

    def all_gather(self, flat: Tensor) -> None:
        """Stage the tensor once, and not for each rank's broadcast."""
        self.wait_for_round()
        host = HostStaging([flat], [flat], self._needs_host)
        chunks = enumerate(host[flat].tensor_split(self.size))
        self._broadcast_each({source: chunk for source, chunk in chunks if chunk.numel()})
        host.copy_back()

    def _broadcast_each(self, by_source: dict[int, Tensor]) -> None:
        """Start all broadcasts before the first wait, so that Horovod negotiates in one cycle."""
        started = []
        for source, values in by_source.items():
            self._count(traffic.broadcast_bytes(values, self.rank - source, self.size))
            started.append(self._start_broadcast(values.view(torch.uint8), source))
        for each in started:
            each.wait()

    def _needs_host(self, tensor: Tensor) -> bool:
        """Tell whether a tensor has to be staged in host memory for this backend."""
        return not tensor.is_cpu

    def _posts_from_host(self, tensor: Tensor) -> bool:
        """Tell whether a point-to-point message has to be staged in host memory."""
        return self._needs_host(tensor)

    def __repr__(self) -> str:
        return f"{type(self).__name__}(rank {self.rank} of {self.size})"
