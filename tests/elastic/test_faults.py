"""A short version of the benchmark's seeded faults; links go down only where root runs it."""

from contextlib import nullcontext

import tests.support.harness  # noqa: F401 - tells the fork server what to import
from benchmarks import network
from benchmarks.elastic import faults
from benchmarks.elastic.nodes import Site
from consensus_opt import local_sgd


def test_all_living_nodes_are_bitwise_identical_after_each_round() -> None:
    cluster = nullcontext([]) if network.obstacle() else network.cluster(faults.PLACES + 1, 1e8)
    with cluster as namespaces, Site(namespaces) as site:
        found = faults.run(site, 6, 160, seed=0, method=local_sgd(4), batch=1)
    assert {"kill", "join", "stop", "restart_store"} <= found["faults"].keys()
    assert found["rounds"] == found["rounds with equal bits"] == 40
