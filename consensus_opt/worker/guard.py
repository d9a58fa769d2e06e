"""Allows one collective call at a time, and none after an interrupted one.

Messages between ranks are matched only by their order. An interrupted call (Ctrl-C, a dead peer,
out of memory) leaves messages in flight that a later call would receive as its own. So does a call
from a second thread or a signal handler.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from consensus_opt.advice import advice
from consensus_opt.errors import EndOfDataError, NotFiniteError, PeerError, RankMismatchError
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import Transport

_RECOVERABLE = (RankMismatchError, EndOfDataError, NotFiniteError, TypeError, ValueError)
"""Errors that are raised where no message is in flight."""


class Guard:
    """Serializes the calls that go through an optimizer's transports.

    Stacked (simulated) workers and a lone worker have no peers in other processes, so they can go
    on after an interruption.
    """

    def __init__(self, transport: Transport, shards: Transport) -> None:
        self._transports = [t for t in (transport, shards) if t.size > 1 and not t.batch]
        self._transport = transport
        self._rank = transport.rank
        self.held_since: float | None = None  # by the monotonic clock
        self._broken: PeerError | None = None

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Return a block for one collective call, in which autocast is off.

        Messages that are in flight complete first. If the block is interrupted, all later calls
        raise ``PeerError``.
        """
        if self.held_since is not None:
            raise RuntimeError(
                f"the optimizer was called while rank {self._rank} is in step(), averaged(), "
                "synchronize() or consensus_distance(), from another thread or a signal handler; "
                "make one call at a time, in the same order on all ranks. A handler may only set a "
                "flag: after optimizer.step() write 'if optimizer.mean_of(flag):' on all ranks, "
                "and there what they do together, like checkpoint.save()"
            )
        if self._broken is not None:
            raise self._broken
        self.held_since = time.monotonic()
        try:
            with without_autocast():
                if self._transport.drain is not None:
                    self._transport.drain()
                    self._transport.drain = None
                yield
        except _RECOVERABLE:
            raise
        except BaseException as error:
            if self._transports:
                self._broken = self._interrupted_error(error)
            for transport in self._transports:
                transport.abandon()
            raise
        finally:
            self.held_since = None

    def _interrupted_error(self, error: BaseException) -> PeerError:
        cause = f"{type(error).__name__} {error}".strip().split("\n")[0]
        kind = type(error) if isinstance(error, PeerError) else PeerError  # engines catch their own
        other_way = advice(
            ", or load it and give all of them a new transport: write "
            "optimizer.connect(TorchTransport()), for sharded replicas "
            "optimizer.connect(transport, shards)"
        )
        return kind(
            f"an earlier call of rank {self._rank} broke off in the middle ({cause}), so its "
            "messages and those of the other ranks no longer match, and parameters may be half "
            f"averaged; start all ranks again from the last checkpoint{other_way}",
            getattr(error, "ranks", ()),
        )
