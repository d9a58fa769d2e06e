"""Chooses the exchange of a method whose workers are identical."""

from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.methods import Method
lazy from consensus_opt.gradient_sync.auto.exchange import AutoExchange
lazy from consensus_opt.gradient_sync.low_rank.exchange import LowRankExchange  # it imports Dynamo


def exchange_for(method: Method) -> Exchange:
    """Return a new exchange, which is not connected yet."""
    if method.auto is not None:
        return AutoExchange(method.auto)
    if method.low_rank is not None:
        return LowRankExchange(method.low_rank)
    assert method.gradient_bits is not None
    return Exchange(method.gradient_bits)
