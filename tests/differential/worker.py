"""What each of four ranks runs: every script with us, and then with the plain library.

mpirun -n 4 python -m tests.differential.worker mpirun SEED...
"""

import gc
import sys
import warnings
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.optimizer.fall_back import FallBack
from tests.differential.libraries import LIBRARIES
from tests.differential.scripts import Script, draw
from tests.differential.training import Training
from tests.support.differences import catching_differences
from tests.support.engines import closing_groups
from tests.support.launchers import report


class Result(NamedTuple):
    """A rank's gradients in each step from the same weights, its last weights, and its centres."""

    gradients: list[Tensor | None]
    plain_gradients: list[Tensor | None]
    weights: Tensor
    plain_weights: Tensor
    centres: Tensor
    plain_centres: Tensor
    false_warnings: list[str]  # that the workers differ, although the script keeps them identical


def compare(script: Script, library: Any) -> Result:
    with catching_differences() as warned:
        ours = Training(script, library, is_ours=True).run()
    plain = following = Training(script, library, is_ours=False).run(ours.weights)
    if script.event in ("last bit", "write"):  # the plain library's ranks differ too
        warned.clear()
        plain = Training(script, library, is_ours=False).run()
    last = plain.values() if plain is not following else torch.zeros(())
    centres = ours.centres.detach(), following.centres.detach()
    return Result(ours.gradients, following.gradients, ours.values(), last, *centres, warned)


def main(launcher: str, seeds: list[int]) -> None:
    torch.set_num_threads(1)
    FallBack.falls_back = False  # otherwise a script that clips would leave the method under test
    warnings.simplefilter("ignore")
    library, results = LIBRARIES[launcher](), {}
    gc.freeze()
    for seed in closing_groups(seeds):
        script = draw(seed, launcher)
        if library.rank == 0:  # the last line names the script that hangs
            print(script.habits(), flush=True)
        try:
            results[seed] = tuple(compare(script, library))
        except Exception as error:
            raise AssertionError(f"this script has raised: {script.habits()}") from error
        library.mean(torch.zeros(()))
    report(library.rank, results)
    library.mean(torch.zeros(()))


if __name__ == "__main__":
    main(sys.argv[1], [int(seed) for seed in sys.argv[2:]])
