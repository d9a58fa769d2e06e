"""Simulated steps of `controlled_streaming()` and `quantized_gradients()`, beside an all-reduce.

    python -m benchmarks.step_cost --json benchmarks/results/step_cost.json [--kept]

The host's time is measured on this CPU, so run it on an idle one. All else is simulated.
"""

from collections.abc import Sequence
from itertools import product

from benchmarks.common import report, store
from benchmarks.common.ranks import run_ranks
from benchmarks.step_cost import host, simulated
from benchmarks.step_cost.models import MODELS
from consensus_opt.cli.cluster import Cluster

NODES = 2, 8
GBITS = 1, 10, 25
LATENCY = 50e-6
ENGINES = {"torch": "torchrun", "horovod": "horovodrun", "mpi": "mpirun"}


def measure(name: str, nodes: int) -> list[store.Run]:
    """Return a run for each bandwidth and engine."""
    links = [Cluster(nodes, 8, n * 1e9 / 8, LATENCY, each) for n, each in product(GBITS, ENGINES)]
    (times,) = run_ranks(1, host.measure, MODELS[name], nodes)
    (times["quantized"],) = run_ranks(1, host.measure_quantized, MODELS[name], nodes)
    (runs,) = run_ranks(1, simulated.simulate, MODELS[name], links, times, timeout=1800)
    return [{"model": name, **run} for run in runs]


def steps(run: store.Run) -> list[float]:
    """Return the seconds of a step: in fp32, in fp16 if there is that, in 4 bits, and streamed."""
    ours = MODELS[run["model"]].mean_step(run["link"]["nodes"], run["background"], run["waiting"])
    return [*(run[each] for each in ("fp32", "fp16", "quantized") if each in run), ours]


def table(runs: Sequence[store.Run], is_quantized: bool = False) -> str:
    """Compare the all-reduces with one of the two methods."""

    def place(run: store.Run) -> tuple[str, ...]:
        return run["model"], str(run["link"]["nodes"]), f"{run['link']['bandwidth'] * 8e-9:g}"

    def cell(run: store.Run) -> str:
        *theirs, quantized, streamed = (f"{each / run['one node']:.2f}" for each in steps(run))
        return " / ".join([*theirs, f"**{quantized if is_quantized else streamed}**"])

    rows = [[*where, *map(cell, same)] for where, same in report.grouped(runs, place).items()]
    return report.markdown(["simulated", "nodes", "Gbit/s", *ENGINES.values()], rows)


def main() -> None:
    options = store.parse(store.command_line("step_cost", __doc__, jobs=False))
    done = {(run["model"], run["link"]["nodes"]) for run in store.read(options.json)}
    calls = [each for each in product(MODELS, NODES) if each not in done]
    runs = store.extend(options, measure, calls, "{model}: {link}")
    print(f"controlled_streaming()\n\n{table(runs)}\n")
    print(f"quantized_gradients()\n\n{table(runs, is_quantized=True)}")


if __name__ == "__main__":
    main()
