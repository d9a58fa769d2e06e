"""How ``Rounds`` runs a round: directly, unless workers come and go (contract C16)."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from consensus_opt.transports.transport import Transport
from consensus_opt.worker.collectives import Collectives
from consensus_opt.worker.handshake import Call


class RoundCollectives(Collectives):
    """Runs the rounds of a job with fixed workers. An elastic job overrides every method here."""

    def run_round(self, run: Callable[[], Call], clock: int, background: bool) -> Call:
        """Run or launch a round; an elastic job rolls it back and repeats it after a failure."""
        return run()

    def after_payload(self) -> None:
        """Run as the last action of a streamed round's thread; an elastic job votes here."""

    def commit(self, wait: Callable[[], None], background: bool) -> None:
        """Wait for a round's messages; an elastic job then votes on whether the round counts."""
        wait()

    def applying(self, transport: Transport) -> AbstractContextManager[object]:
        """Return the block in which a committed round is written to the parameters."""
        return nullcontext()
