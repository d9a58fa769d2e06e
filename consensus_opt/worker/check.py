"""One comparison of all ranks, which opens each collective call (contract C3).

The ranks compare their *headers*: a few numbers that say what each rank is about to do, and with
which method and parameters (see ``handshake``).

A check sends its messages in ``start``, ``wait`` and ``end``, and returns or raises in ``result``.
These phases are separate because a streamed round runs the first three in the background.
"""

from collections.abc import Callable, Sequence
from itertools import batched

import torch
from torch import Tensor

from consensus_opt.transports.raise_on_all_ranks import gather_json
from consensus_opt.transports.tensors import searched_views
from consensus_opt.worker import finite
from consensus_opt.worker.context import Context, Participants
from consensus_opt.worker.handshake import (
    CALLS,
    Agreement,
    Call,
    Difference,
    Header,
    agreement,
    explain,
    fingerprint,
    first_difference,
)
from consensus_opt.worker.state import State

MEASUREMENTS = 138
"""The number of fp32 values that follow each header. Streaming puts its measurements there.

All calls and methods send the same number of values, so that the messages still match when ranks
differ in call or method, and the difference can be reported.
"""
_AVERAGING = (Call.STEP, Call.AVERAGED, Call.SYNCHRONIZE)


class Check:
    """Compares this rank's header with those of all others, without changing any state.

    Args:
        context: This worker's context.
        state: Its state, with the clock of the call.
        call: What this rank is about to do.
        parameters: The parameters that the call may average.
        extra: A description of anything else that has to be identical on all ranks.
        lr: The learning rate that this rank proposes.
        sent: Further tensors that the call averages, which have to be finite too.

    Attributes:
        own: This rank's header.
        headers: The headers of all ranks, after ``wait``. ``first_difference`` describes their
            order.
        not_finite: A function that returns the result of ``finite.count`` for this rank's tensors.
    """

    def __init__(
        self,
        context: Context,
        state: State,
        call: Call,
        parameters: Participants,
        extra: str,
        lr: float,
        sent: Sequence[Tensor] = (),
    ) -> None:
        self._context = context
        self.call = call
        self._x = parameters.x
        self._levels = [*reversed(context.transport.levels())]
        self._levels += [context.shards] if context.shards.size > 1 else []
        self._texts = {
            "fingerprint": parameters.text,
            "extra": extra,
            "replica": context.replica_text,
        }
        self.headers: list[Header] = []
        self._difference: Difference | None = None
        self._their_texts: list[str] = []
        self.not_finite: Callable[[], int] = lambda: 0
        if call in (*_AVERAGING, Call.ENDED) and context.transport.size > 1:
            searched = parameters.searched.gathered() + searched_views(sent)
            self.not_finite = finite.start_count([*parameters.x.tensors, *sent], searched)
        self.own = Header(
            call=CALLS.index(call),
            clock=state.clock,
            exchanges=0,
            lr=lr,
            fingerprint=fingerprint(parameters.text),
            extra=fingerprint(extra),
            replica=fingerprint(context.replica_text),
        )

    def start(self) -> None:
        """Gather one header of each worker."""
        batch = self._levels[0].batch
        measured = self._measurements(batch).view(torch.float64)
        self._gather(torch.cat([self._own_row().expand(*batch, -1), measured], -1))

    def _measurements(self, batch: tuple[int, ...]) -> Tensor:
        return torch.zeros(*batch, MEASUREMENTS, dtype=torch.float32, device="cpu")

    def _own_row(self) -> Tensor:
        """Complete this rank's header, which may wait for the GPU, and return it as numbers."""
        self.own = self.own._replace(not_finite=self.not_finite())
        return torch.tensor(self.own, dtype=torch.float64, device="cpu")

    def _gather(self, own: Tensor) -> None:
        with self._context.timer.waiting(own.device):
            self._rows = self._levels[0].gather(own)

    def wait(self) -> None:
        """Gather the results among the ranks of this worker, and compare all headers."""
        rows = self._rows
        for level in self._levels[1:]:
            rows = level.gather(rows.flatten())
        rows = rows.view(-1, self._rows.shape[-1])
        headers, self._measured = rows.tensor_split([len(self.own)], 1)
        self.headers = [Header(*row) for row in headers.tolist()]
        self._difference = first_difference(self.headers, self._context.transport.size)

    def end(self) -> None:
        """Gather the descriptions, if their hashes differ."""
        if self._difference is not None and self._difference.field != "call":
            texts = [self._texts[self._difference.field]]
            for level in self._levels:
                texts = [*gathered for gathered in gather_json(level, texts)]
            self._their_texts = texts

    def result(self) -> Agreement:
        """Return the agreement of all ranks; this sends no message.

        Raises:
            RankMismatchError: On all ranks, if they differ.
            NotFiniteError: On all ranks, if one would corrupt the others.
        """
        if self._difference is not None:
            raise explain(self._difference, self.headers, self._their_texts)
        agreed = self._agreement(self._context.shards.rank)
        if agreed.call in _AVERAGING and any(header.not_finite for header in self.headers):
            for headers in self._by_rank():
                finite.check(self._context, dict(enumerate(headers)), self._x, all_know=True)
        return agreed

    def _agreement(self, shard: int) -> Agreement:
        """Return the agreement of the ranks that hold this shard.

        A worker of several ranks takes part with the header of its first rank. The clocks of all
        its ranks are considered, though, because any of them may differ. So are their extras in a
        step.
        """
        workers = self._context.transport.size
        ranks = workers * self._context.ranks_per_node
        headers = self.headers[shard * ranks : (shard + 1) * ranks]
        agreed = agreement(headers[:workers])
        if ranks == workers:
            return agreed
        of_all = agreement(headers)
        return agreed._replace(
            clock=of_all.clock,
            exchanges=of_all.exchanges,
            clocks_match=of_all.clocks_match,
            extras_match=(of_all if agreed.call is Call.STEP else agreed).extras_match,
        )

    def _by_rank(self) -> list[tuple[Header, ...]]:
        """Return for each rank of a worker the headers of that rank in all workers."""
        return list(batched(self.headers, self._context.transport.size, strict=True))
