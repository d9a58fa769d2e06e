"""Scripts without a number of steps that evaluate between rounds, under each engine.

torchrun --nproc-per-node 4 -m tests.prefix.mean_jobs FOLDER ENGINE:REPLICA_SIZE:METHOD...
"""

import sys
import warnings
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from tests.differential.habits import frameworks, libraries
from tests.differential.habits.loop import Loop
from tests.differential.habits.scripts import VALIDATION, Network, Script
from tests.differential.habits.worker import start
from tests.support.engines import closing_groups
from tests.support.launchers import report

ALL_READ, FEW_READ, STEPS = 7, 11, 12


class Recorded(Network):
    """Notes the weights with which its passes begin.

    Attributes:
        trained: Those of each training pass, which are the worker's own.
        evaluated: Those of the evaluations, by the number of earlier training passes.
    """

    trained: list[Tensor]
    evaluated: dict[int, Tensor]

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        Recorded.trained = []
        Recorded.evaluated = {}
        self._seen: list[Tensor] = []
        for layer in self.layers:  # ZeRO 3 has a layer's weights only inside of its call
            layer.forward = partial(self._call_layer, layer)

    def _call_layer(self, layer: nn.Module, inputs: Tensor) -> Tensor:
        self._seen += [each.detach().flatten().clone() for each in values_of(layer)]
        return type(layer).forward(layer, inputs)

    def forward(self, inputs: Tensor) -> Tensor:
        self._seen = []
        outputs = super().forward(inputs)
        if not self.training:
            self.evaluated[len(self.trained)] = torch.cat(self._seen)
        elif torch.is_grad_enabled():
            self.trained.append(torch.cat(self._seen))
        return outputs


def values_of(layer: nn.Module) -> list[Tensor]:
    return [getattr(layer, name) for name in ("weight", "bias") if hasattr(layer, name)]


def own_loop(engine: str, script: Script, rank: int) -> None:
    """First all ranks evaluate, and later as few as the engine allows, while the others wait."""
    library = libraries.LIBRARIES[engine](script, rank)
    loop = Loop(library, Path())
    is_sharded = engine in ("FSDP2", "ZeRO 3")
    model = library.model if is_sharded else library.own
    for step in range(1, STEPS + 1):
        loop.train(step)
        if step == ALL_READ or (
            step == FEW_READ and rank < max(1, is_sharded * script.replica_size)
        ):
            model.eval()
            with torch.no_grad():
                model(VALIDATION[0])
            model.train()
        if step == FEW_READ:
            library.barrier()


def main(folder: str, cases: list[str]) -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    rank, barrier = start(cases[0].partition(":")[0])
    job: Any = None
    results = {}
    for case in closing_groups(cases):
        engine, size, method = case.split(":")
        text = f"replica-size={size},method={method.encode().hex()}"
        job = job or patches.start(text)
        job.configure(Options.parse(text))
        script = Script(method, int(size))
        if engine in frameworks.FRAMEWORKS:
            with mock.patch.multiple(frameworks, Network=Recorded, STEPS=16):
                frameworks.FRAMEWORKS[engine](script, Path(folder, engine))
        else:
            with mock.patch.object(libraries, "Network", Recorded):
                own_loop(engine, script, rank)
        results[case] = Recorded.trained, Recorded.evaluated
        barrier()
    report(rank, results)
    barrier()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
