"""Local work that succeeds on all ranks or raises on all; and small all-gathers."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from consensus_opt.errors import NotFiniteError, PeerError, RankMismatchError
from consensus_opt.transports.transport import Transport

_ERRORS = (RuntimeError, PeerError, RankMismatchError, NotFiniteError)


@contextmanager
def raise_on_all_ranks(transport: Transport, what: str) -> Iterator[None]:
    """Run the block, then wait for all ranks; the block must not use this transport.

    Raises:
        RuntimeError: On every rank, if the block failed on one. It names that rank and its error,
            and is chained to the error there. The package's own errors keep their class.
    """
    with ExitStack() as stack:
        for level in reversed(transport.levels()):
            stack.enter_context(_raise_on_level(level, what))
        yield


@contextmanager
def _raise_on_level(transport: Transport, what: str) -> Iterator[None]:
    error: Exception | None = None
    try:
        yield
    except Exception as own:
        error = own
    kinds: list[float] = [error is not None, *(isinstance(error, kind) for kind in _ERRORS[1:])]
    rows = gather_numbers(transport, kinds)
    if not rows.any():
        return
    texts = gather_texts(transport, str(error or ""))
    if isinstance(error, _ERRORS[1:]):
        raise error
    ranks = rows[:, 0].nonzero().flatten().tolist()
    kind = _ERRORS[int(rows[ranks[0]].nonzero().max())]
    raise kind(f"ranks {ranks} could not {what}: {texts[ranks[0]]}") from error


def gather_numbers(transport: Transport, values: list[float]) -> torch.Tensor:
    """All-gather a few numbers, shape ``(n, k)``."""
    own = torch.tensor(values, dtype=torch.float64, device="cpu")
    return transport.gather(own.repeat(*transport.batch, 1).view(*transport.batch, len(values)))


def gather_texts(transport: Transport, text: str) -> list[str]:
    """All-gather a string."""
    data = torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")
    longest = int(gather_numbers(transport, [len(data)]).max())
    padded = torch.nn.functional.pad(data, (0, longest - len(data)))
    rows = transport.gather(padded.expand(*transport.batch, longest).contiguous())
    return [bytes(row).rstrip(b"\0").decode() for row in rows.tolist()]


def gather_json(transport: Transport, value: object) -> list[Any]:
    """All-gather a value that JSON can hold; a tuple arrives as a list."""
    return list(map(json.loads, gather_texts(transport, json.dumps(value))))


def check_equally_many(shards: Transport, tensors: int, what: str) -> None:
    """Raise ``ValueError`` on all shards of a replica, unless each has as many tensors."""
    counts = [int(each) for each in gather_numbers(shards, [tensors]).flatten()]
    if len(set(counts)) > 1:
        raise ValueError(
            f"the shards of a replica hold {counts} tensors, and {what} adds up the shards of each "
            "tensor; give every rank of shards= a piece of each parameter, which may be empty"
        )
