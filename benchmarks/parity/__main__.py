"""The same training under every launcher: how far the final parameters are apart.

    python -m benchmarks.parity --json runs/parity.json

Each launcher trains with each method from the same seeds on the same images, and so do stacked
workers in one process, to which all others are compared. Gossip, `controlled_streaming()` and
`quantized_gradients()` add the same terms in the same order everywhere. They must give identical
bits, and make the same exchanges in each round on all ranks. In an all-reduce each engine sums in
its own order, and the parameters may differ by rounding: by 1e-6 of the largest of them. The exit
status is 1 where a method does worse.
"""

import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from rich.console import Console
from torch import Tensor

from benchmarks.common import data, launchers, report
from benchmarks.common.measuring import command_line, write_json
from benchmarks.parity.runs import IN_FEW_BITS, SETUPS, stacked
from consensus_opt import Gossip

ROUNDING = 1e-6
REASONS = 1e-4
ENGINES = {
    "torchrun": "torch",
    "mpirun": "mpi",
    "horovodrun-gloo": "horovod",
    "horovodrun-mpi": "horovod",
    "deepspeed": "deepspeed",
}
"""The engine under each launcher."""


@dataclass(frozen=True)
class Difference:
    """Of one launcher's parameters from the stacked workers', with one method.

    Attributes:
        largest: the largest absolute difference of a parameter of any worker.
        relative: the same, over the largest absolute parameter.
        same_bits: whether there is no difference at all.
        allowed: whether it is as small as the method promises.
    """

    largest: float
    relative: float
    same_bits: bool
    allowed: bool


@dataclass(frozen=True, eq=False)
class Trained:
    """What n workers ended with.

    Attributes:
        parameters: of all workers, (n, P).
        decisions: step, exchanges, share, distance and target of each round, (n, rounds, 5).
    """

    parameters: Tensor
    decisions: Tensor


def run(kind: str, n: int, steps: int, timeout: float = 240.0) -> dict[str, Trained]:
    """Train under a launcher, with each method.

    Raises:
        LaunchError: the launcher failed, or was not done in time.
    """
    with tempfile.TemporaryDirectory() as folder:
        arguments = ["--engine", ENGINES[kind], "--steps", str(steps), "--out", folder]
        launchers.run(kind, n, "benchmarks.parity.runs", arguments, timeout).checked()
        ranks = [torch.load(Path(folder, f"{rank}.pt")) for rank in range(n)]
    return {
        name: Trained(*(torch.stack(each) for each in zip(*(r[name] for r in ranks), strict=True)))
        for name in SETUPS
    }


def reference(n: int, steps: int) -> dict[str, Trained]:
    """The same of stacked workers, on one thread as the workers: the bits depend on it."""
    split = data.load("digits")
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        ended = {name: stacked(setup, split, n, steps) for name, setup in SETUPS.items()}
    finally:
        torch.set_num_threads(threads)
    return {name: Trained(rows, log.repeat(n, 1, 1)) for name, (rows, log, _) in ended.items()}


def compare(found: dict[str, Trained], expected: dict[str, Trained]) -> dict[str, Difference]:
    """How far two trainings are apart, by method."""
    return {name: _difference(name, found[name], expected[name]) for name in expected}


def _difference(name: str, found: Trained, expected: Trained) -> Difference:
    largest = (found.parameters - expected.parameters).abs().max().item()
    relative = largest / expected.parameters.abs().max().item()
    same_bits = torch.equal(found.parameters, expected.parameters)
    if name in IN_FEW_BITS or isinstance(SETUPS[name].method.average, Gossip):
        allowed = same_bits and decided_alike(found, expected)
    else:
        allowed = relative <= ROUNDING
    return Difference(largest, relative, same_bits, allowed)


def decided_alike(found: Trained, expected: Trained) -> bool:
    """Whether all ranks made the same exchanges, for the same reasons but for rounding.

    The sums behind a distance and a target are taken in fp32, and by each engine in its own order.
    """
    together = found.decisions
    others = expected.decisions
    if together.shape != others.shape or not torch.equal(together[..., :3], others[..., :3]):
        return False
    return torch.allclose(together, others, rtol=REASONS, atol=1e-9, equal_nan=True)


def show(differences: dict[str, dict[str, Difference]], n: int, steps: int) -> None:
    """Print a table: a line for each launcher, a column for each method."""
    title = f"Largest difference of a parameter from {n} stacked workers after {steps} steps"
    caption = f"allowed: none in few bits and gossip, else {ROUNDING:g} of the largest parameter"
    rows = [[kind, *map(_cell, row.values())] for kind, row in differences.items()]
    report.show(report.table(title, ["launcher", *SETUPS], rows, caption))


def _cell(difference: Difference) -> str:
    text = "same bits" if difference.same_bits else f"{difference.largest:.1e}"
    return text if difference.allowed else f"[bold red]{text}[/]"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run all launchers, one after the other; returns the exit status."""
    parser = command_line("parity", __doc__)
    parser.add_argument("--launchers", nargs="+", choices=ENGINES, default=list(ENGINES))
    parser.add_argument("--workers", type=int, default=4, help="number of workers")
    parser.add_argument("--steps", type=int, default=24, help="steps of each training")
    options = parser.parse_args(arguments)
    expected = reference(options.workers, options.steps)
    differences = {}
    for kind in options.launchers:
        with Console().status(kind):
            found = run(kind, options.workers, options.steps)
        differences[kind] = compare(found, expected)
    show(differences, options.workers, options.steps)
    content = {
        kind: {name: asdict(each) for name, each in row.items()}
        for kind, row in differences.items()
    }
    write_json(options.json, content)
    return int(not all(each.allowed for row in differences.values() for each in row.values()))


if __name__ == "__main__":
    raise SystemExit(main())
