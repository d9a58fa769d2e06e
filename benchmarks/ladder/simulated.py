"""A job on the simulated GPU, whose clock is exact however busy the machine is."""

import torch

from benchmarks.common.shapes import Shapes
from benchmarks.ladder.jobs import MODELS, OPTIMIZERS, Job, Model
from benchmarks.simulated_gpu.script import STEP, Script
from consensus_opt import quantized_gradients

_WIDER = 4
_NEAR = 2e-4
"""The round trip inside a data centre."""


class SimulatedTraining:
    """One rank of nodes with 8 GPUs."""

    computation = STEP
    patience = float("inf")

    def __init__(self, job: Job) -> None:
        self._job = job
        self._script = Script(
            quantized_gradients(),
            job.link,
            shapes=_shapes(MODELS[job.model]),
            nodes=job.nodes,
            round_trip=_NEAR + job.round_trip,
            is_sharded=job.engine == "FSDP2",
            kind=OPTIMIZERS[job.optimizer],
        )
        self.optimizer = self._script.optimizer
        self.records = self._script.records
        self.set_link = self._script.set_link

    def step(self) -> None:
        job = self._job
        script = self._script
        if job.collective == "all_reduce":
            script.all_reduce()
        for number in range(job.passes):
            script.passes(1 / job.passes, job.averages(number))
        self.optimizer.step()
        if job.collective == "synchronize":
            torch.cuda.synchronize()
        if not job.runs_ahead or self.optimizer.clock % 10 == 0:
            script.read_loss()

    def now(self) -> float:
        return self._script.gpu.compute_stream.time

    def slowest(self, seconds: float) -> float:
        return seconds


def _shapes(model: Model) -> Shapes:
    width, hidden = _WIDER * model.width, _WIDER * model.hidden
    biases: Shapes = [(hidden,), (width,)] * model.has_biases
    return [(hidden, width), (width, hidden), *biases] * model.blocks
