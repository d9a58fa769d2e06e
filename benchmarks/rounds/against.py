"""A round by this tree against one by the package of another commit, in the same processes.

They step in pairs whose order alternates, so that the machine's load favours neither. They share
the parameters, and so their place in memory, unless the method is streamed: it would take the other
one's steps for a script's writes. With quantized gradients each has a DDP of its own.
"""

import math
import shutil
import subprocess
import sys
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.launchers import ROOT
from benchmarks.common.measuring import Action, slowest
from benchmarks.rounds.runs import (
    WARM_UP,
    WITH_UPDATE,
    Shapes,
    make_parameters,
    methods,
    take_steps,
    wrap,
)
from consensus_opt.integrations.torch_distributed import TorchTransport


def export(commit: str, folder: str) -> None:
    """Write the files of a commit into a folder, with this tree's compiled kernels.

    A library's name has the hash of its source, so the commit uses only those that it would build.
    """
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-xC", folder], input=archive.stdout, capture_output=True)
    if not Path(folder, "consensus_opt").is_dir():
        sys.exit(f"--against is {commit!r}, no commit that has the package; write one like HEAD~1")
    for library in (ROOT / "consensus_opt").rglob("*.so"):
        target = Path(folder, library.relative_to(ROOT))
        if target.parent.is_dir():
            shutil.copy(library, target)


def rounds_of(tree: Path, shared: list[Any], only: str) -> dict[str, Action]:
    """Import the package of a tree anew, and return a step of each method that it has."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "consensus_opt"]:
        del sys.modules[name]
    # The other tree's import hooks would redirect modules that have moved there, and not here.
    sys.meta_path[:] = [h for h in sys.meta_path if not h.__module__.startswith("consensus_opt.")]
    sys.path.insert(0, str(tree))
    package = import_module("consensus_opt")
    assert Path(package.__file__).is_relative_to(tree), package.__file__
    shapes = [each.shape for each in shared]
    steps = {}
    for name, method in methods(package, only).items():
        parameters = make_parameters(shapes, with_gradients=True) if name in WITH_UPDATE else shared
        steps[name] = partial(take_steps, wrap(parameters, method, package))
        steps[name](WARM_UP)  # also imports the rest from this tree
    return steps


def measure(other: Path, shapes: Shapes, pairs: int, only: str = "") -> dict[str, Any]:
    """Return median seconds, the median ratio of the pairs and its 95 % interval; collective."""
    transport = TorchTransport()
    parameters = make_parameters(shapes)
    trees = [rounds_of(tree, parameters, only) for tree in (other, ROOT)]
    found = {}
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
