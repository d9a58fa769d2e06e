"""The oracle that judges consensus control in other tests, against products of matrices."""

import numpy as np
import pytest
import torch

from consensus_opt import Gossip
from consensus_opt.rounds.monitoring.telemetry import RoundRecord
from consensus_opt.topology import topology
from consensus_opt.topology.polynomial_gossip import polynomial_exchanges
from tests.support.control_oracle import Oracle, WatchedTransport
from tests.support.topologies import exchange

N = 8


def _round(exchanges: int, target: float | None) -> RoundRecord:
    return RoundRecord(1, 1, exchanges, None, None, target, None, 1.0, 0.0, True, 0, 0.0)


def _distance(x: np.ndarray) -> float:
    return float(np.sqrt(((x - x.mean(0)) ** 2).sum(1).mean()))


def _after(x: np.ndarray, exchanges: int, accelerated: bool) -> np.ndarray:
    """The same exchanges as products of matrices, in fp64."""
    mixing = topology("ring").mixing(N, 0)
    matrices = polynomial_exchanges(mixing, exchanges) if accelerated else [mixing] * exchanges
    for each in matrices:
        x = each.weights @ x
    return x


@pytest.mark.parametrize("accelerated", [False, True])
@pytest.mark.parametrize("made", [(1,), (3,), (2, 1, 1)])
def test_the_oracle_counts_what_matrix_products_need(
    made: tuple[int, ...], accelerated: bool
) -> None:
    x = np.random.default_rng(0).normal(size=(N, 50))
    reached = [_distance(_after(x, q, accelerated)) for q in range(1, 7)]
    graph = topology("ring")
    for needed in range(1, 5):  # four accelerated exchanges reach the mean
        target = (reached[needed - 1] + reached[needed - 2]) / 2 if needed > 1 else reached[0] * 1.1
        oracle = Oracle(graph.mixing(N, 0), max_exchanges=6, accelerated=accelerated)
        gossip, transport = Gossip(graph, accelerated), WatchedTransport(N, oracle)
        flat = torch.from_numpy(x.copy())
        for exchanges in made:
            for mixing in gossip.matrices(N, 0, exchanges):
                exchange(transport, flat, mixing)
        oracle(_round(sum(made), target))
        (judged,) = oracle.judged
        held = _distance(flat.numpy()) <= target
        assert (judged.made, judged.needed, judged.held) == (sum(made), needed, held)


def test_the_oracle_leaves_rounds_without_target_and_knows_what_is_out_of_reach() -> None:
    oracle = Oracle(topology("ring").mixing(N, 0), max_exchanges=2, accelerated=True)
    x = torch.randn(N, 5)
    ring = topology("ring").mixing(N)
    oracle.see(x, ring)
    oracle(_round(1, None))
    assert oracle.judged == []
    oracle.see(x, ring)
    oracle(_round(2, 1e-9))
    assert [(j.needed, j.held) for j in oracle.judged] == [(None, False)]
