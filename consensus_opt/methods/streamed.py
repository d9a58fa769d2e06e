"""The settings that the recipes of streamed methods derive from their arguments."""

from dataclasses import replace

from consensus_opt.methods import tuning
from consensus_opt.methods.averaging import AllReduce, Average
from consensus_opt.methods.method import Method
from consensus_opt.methods.timing import PostLocal
from consensus_opt.topology.graphs import Undirected


def pull_of(average: Average, compress: str | None) -> float:
    """Return the default pull of a streamed round."""
    if isinstance(average, AllReduce):
        return tuning.PULL
    if compress != "1bit":
        return 1.0
    is_undirected = isinstance(average.topology, Undirected)
    return tuning.PULL_ONE_BIT_GOSSIP if is_undirected else tuning.PULL_ONE_BIT_DIRECTED


def with_long_rounds(method: Method, steps: int) -> Method:
    """The first round comes before the first update, while the workers are still identical."""
    assert method.steering is not None
    assert method.parts is not None
    if method.steering.wait or (method.steering.share or 0) > 1:
        raise ValueError(
            f"round_trip is {steps}, with which no step blocks, and share={method.steering.share:g}"
            f" with wait={method.steering.wait} asks for that; write a share of at most 1 without "
            "wait, or leave round_trip out"
        )
    control = replace(method.steering, max_exchanges=0)
    parts = replace(method.parts, delay=1)
    timing = PostLocal(1, steps)
    return replace(method, timing=timing, control=control, parts=parts, round_trip=steps)
