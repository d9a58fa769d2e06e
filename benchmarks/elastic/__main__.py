"""Elastic jobs and rounds by time, between network namespaces; needs root and iproute2.

    python -m benchmarks.elastic --json benchmarks/results/elastic.json

Parts that are not named keep their results in that file.
"""

import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks import network
from benchmarks.common.measuring import command_line, write_json
from benchmarks.elastic import cost, deaths, faults, unequal
from benchmarks.elastic.nodes import FORKS, Site
from benchmarks.elastic.training import BANDWIDTH, PERIOD, undisturbed_loss
from consensus_opt import local_sgd, streaming

METHODS = {f"local_sgd({PERIOD})": local_sgd(PERIOD), "streaming()": streaming()}


def with_faults(namespaces: list[str]) -> dict[str, Any]:
    """Train with 200 faults, and then undisturbed on as many samples, the lost ones included."""
    with Site(namespaces) as site:
        found = faults.run(site, 200, 3600, seed=0, method=local_sgd(4))
    steps = round(found["steps of all nodes"] / 3)
    return found | {"undisturbed loss": undisturbed_loss(namespaces, steps, local_sgd(4))}


def without_faults(namespaces: list[str]) -> dict[str, Any]:
    """Compare time and memory with those of an ordinary job."""
    return {
        name: cost.seconds(namespaces, method) | {"copies": cost.copies(namespaces, method)}
        for name, method in METHODS.items()
    }


PARTS: dict[str, Callable[[list[str]], Any]] = {
    "faults": with_faults,
    "deaths": deaths.elastic,
    "restarts": deaths.restarts,
    "cost": without_faults,
    "unequal": unequal.measure,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the parts, one after the other."""
    parser = command_line("elastic", __doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    options = parser.parse_args(arguments)
    if obstacle := network.obstacle():
        parser.error(obstacle)
    FORKS.set_forkserver_preload(
        [
            cost.__name__,
            deaths.__name__,
            "consensus_opt.elastic.rounds",
            "torch._dynamo",
        ]
    )
    for name in options.parts:
        with network.cluster(faults.PLACES + 1, BANDWIDTH) as namespaces:
            found = {name: PARTS[name](namespaces)}
        print(json.dumps(found), flush=True)
        has_results = options.json and options.json.exists()
        write_json(
            options.json, json.loads(options.json.read_text()) | found if has_results else found
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
