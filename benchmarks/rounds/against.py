"""A round by this tree against one by the package of another commit, in the same processes.

Both step the same parameters, in pairs whose order alternates, so that neither the place in memory
nor the machine's load favours one of them.
"""

from __future__ import annotations

import math
import subprocess
import sys
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.launchers import ROOT
from benchmarks.common.measuring import Action, slowest
from benchmarks.rounds.runs import make_parameters, methods, wrap
from consensus_opt.integrations.torch_distributed import TorchTransport


def export(commit: str, folder: str) -> None:
    """Write the files of a commit into a folder."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-xC", folder], input=archive.stdout, capture_output=True)
    if not Path(folder, "consensus_opt").is_dir():
        sys.exit(f"--against is {commit!r}, no commit that has the package; write one like HEAD~1")


def rounds_of(tree: Path, parameters: list[Any]) -> dict[str, Action]:
    """Import the package of a tree anew, and return a round of each method."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "consensus_opt"]:
        del sys.modules[name]
    # The other tree's import hooks would redirect modules that have moved there, and not here.
    sys.meta_path[:] = [h for h in sys.meta_path if not h.__module__.startswith("consensus_opt.")]
    sys.path.insert(0, str(tree))
    package, steps = import_module("consensus_opt"), {}
    assert Path(package.__file__).is_relative_to(tree), package.__file__
    for name in ("hard averaging", "ring gossip", "DPPF"):
        steps[name] = wrap(parameters, methods(package)[name], package).step
        steps[name]()  # allocates buffers, and imports the rest from this tree
    if hasattr(package, "streaming"):  # since 0.2.0
        steps["streaming"] = partial(step_and_wait, wrap(parameters, package.streaming(), package))
        steps["streaming"]()
    return steps


def step_and_wait(optimizer: Any) -> None:
    """Wait for the round that a step launches, or it would run in the other tree's time."""
    optimizer.step()
    optimizer._rounds.drain()


def measure(other: Path, pairs: int) -> dict[str, Any]:
    """Return median seconds, the median ratio of the pairs and its 95 % interval; collective."""
    transport, parameters, found = TorchTransport(), make_parameters(), {}
    trees = [rounds_of(tree, parameters) for tree in (other, ROOT)]
    for name in trees[0]:
        seconds = np.zeros((2, pairs))
        for pair in range(pairs):
            for side in (pair % 2, 1 - pair % 2):
                parameters[0].data.add_(transport.rank)
                seconds[side, pair] = slowest(transport, trees[side][name])
        half = min(0.5, 0.98 / math.sqrt(pairs))  # the count below the median is binomial
        low, ratio, high = np.quantile(seconds[1] / seconds[0], [0.5 - half, 0.5, 0.5 + half])
        theirs, ours = np.median(seconds, axis=1)
        found[name] = {"seconds": ours, "against": theirs, "ratio": ratio, "interval": [low, high]}
    return found
