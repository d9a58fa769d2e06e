"""Sends bytes from worker 0 to the newcomers in buckets, and to no other member.

Each newcomer passes a bucket on to the next one while it receives the following bucket. So the
bytes cross each node's link once, and several newcomers take hardly longer than one.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from consensus_opt.transports.point_to_point import Message, PointToPoint
from consensus_opt.transports.transport import Pending, Transport

_PAUSE = 0.5
"""Seconds between the bytes that tell the other members that worker 0 is still sending."""


class Chain:
    """This rank and its counterparts on all nodes; each calls one of the three methods.

    The ``newcomers`` need the bytes, and have the highest ranks in ``transport``.
    """

    def __init__(self, transport: Transport, newcomers: int) -> None:
        *inside, across = transport.levels()
        assert isinstance(across, PointToPoint)
        self._across, self._first = across, across.size - newcomers
        self._bucket_bytes = across.bucket_bytes // (inside[0].size if inside else 1)
        self._sending: deque[Pending] = deque()

    def send(self, *parts: Iterable[Tensor]) -> None:
        """On worker 0, send one part for each call of :meth:`receive`, as ``uint8`` vectors."""
        told = time.monotonic()
        for part in parts:
            for bucket in _buckets(part, self._bucket_bytes):
                messages = [(self._first, bucket)]
                if time.monotonic() - told > _PAUSE:
                    told = time.monotonic()
                    messages += self._to_other_members(is_sending=True)
                self._post(messages)
        self._post(self._to_other_members(is_sending=False), in_flight=0)

    def receive(self, size: int) -> deque[Tensor]:
        """On a newcomer, return the buckets of a part; memory is allocated as they arrive."""
        across, step = self._across, self._bucket_bytes
        source = 0 if across.rank == self._first else across.rank - 1
        buckets: deque[Tensor] = deque()
        arriving: deque[tuple[Tensor, Pending]] = deque()
        for start in range(0, size, step):
            empty = torch.empty(min(step, size - start), dtype=torch.uint8, device="cpu")
            arriving.append((empty, across.post([], [(source, empty)])))
            while len(arriving) > (across.window if start + step < size else 0):
                bucket, pending = arriving.popleft()
                pending.wait()
                buckets.append(bucket)
                if across.rank + 1 < across.size:
                    self._post([(across.rank + 1, bucket)])
        self._post([], in_flight=0)
        return buckets

    def stand_by(self) -> None:
        """On any other member, wait until all is sent, which may take longer than the timeout."""
        is_sending = torch.ones(1, dtype=torch.uint8, device="cpu")
        while is_sending:
            self._across.post([], [(0, is_sending)]).wait()

    def _to_other_members(self, is_sending: bool) -> list[Message]:
        flag = torch.tensor([is_sending], dtype=torch.uint8, device="cpu")
        return [(member, flag) for member in range(1, self._first)]

    def _post(self, messages: list[Message], in_flight: int = Transport.window) -> None:
        self._sending.append(self._across.post(messages, []))
        while len(self._sending) > in_flight:
            self._sending.popleft().wait()


def _buckets(vectors: Iterable[Tensor], size: int) -> Iterator[Tensor]:
    """Yield the concatenated vectors on the CPU, in buckets that are full except for the last."""
    chunks: list[Tensor] = []
    room = size
    for rest in vectors:
        while len(rest):
            chunks.append(rest[:room].cpu())
            rest = rest[room:]
            room -= len(chunks[-1])
            if not room:
                yield torch.cat(chunks)
                chunks, room = [], size
    if chunks:
        yield torch.cat(chunks)


def fill(vector: Tensor, buckets: deque[Tensor]) -> None:
    """Move the first bytes of the buckets to a vector; a bucket is freed once it is used up."""
    while len(vector):
        bucket = buckets.popleft()
        count = min(len(vector), len(bucket))
        vector[:count].copy_(bucket[:count])
        vector = vector[count:]
        if count < len(bucket):
            buckets.appendleft(bucket[count:])
