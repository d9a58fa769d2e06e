"""Probes the link at the end of a backward pass, on the stages that carry an exchange's buckets."""

from collections.abc import Sequence
from functools import partial
from typing import cast

import torch

from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.transports.link import Probe
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport


def probe_of(exchange: Exchange, shards: Transport, device: torch.device) -> Probe:
    """Return a probe that measures the link over the exchange's transports.

    All ranks of the exchange take part, and so do the ranks that ``shards`` connects.
    """
    across = cast(PointToPoint, exchange.across)
    largest = partial(_largest, exchange, shards)
    ranks = exchange.place.ranks * shards.size
    return Probe(across, exchange.start_all_to_all, largest, ranks, device)


@torch.inference_mode(False)  # another thread writes to the rows
def _largest(exchange: Exchange, shards: Transport, values: Sequence[float]) -> list[float]:
    """Return the maximum of each value over all ranks; collective."""
    found = list(values)
    for level in shards, exchange.inside:
        found = gather_numbers(level, found).amax(0).tolist()
    own = torch.tensor(found, dtype=torch.float64, device="cpu")
    rows = own.new_empty(exchange.place.workers, len(own))
    exchange.start_gather(own, rows).wait()
    return rows.amax(0).tolist()
