"""One training between network namespaces: its commands, and its result."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import network
from benchmarks.common.store import Run, select
from benchmarks.nodes import launch
from benchmarks.race import sparseloco, task
from benchmarks.race.nodes import AUTO, SPARSELOCO, TORCHFT

MODEL_BYTES = 4 * task.PARAMETERS
ENVIRONMENT = {
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(2**36),
    "OMP_NUM_THREADS": "1",
}
"""The first two make glibc keep freed memory for the next tensor, as a GPU's allocator does.

Otherwise page faults take up to half of a step.
"""
_FAST = 10e9 / 8
_TIMEOUT = 3 * 3600


@dataclass(frozen=True)
class Job:
    """A training on nodes of one rank.

    Attributes:
        method: A key of `nodes.NODES`.
        settings: The further arguments of that class.
        lr: The peak learning rate of AdamW.
        link: The time of an fp32 all-reduce between two nodes, in steps without a network. With 0
            the link is fast, and the job gives only a loss and a number of bytes.
        round_trip: What the link adds to the time of an answer, in milliseconds.
    """

    method: str
    nodes: int
    lr: float
    steps: int
    seed: int
    settings: dict[str, float] = field(default_factory=dict)
    link: int = 0
    round_trip: int = 0

    def run_in(self, runs: Sequence[Run]) -> Run | None:
        """Return the run of this job, if there is one."""
        return next(iter(select(runs, **asdict(self))), None)

    @property
    def credit(self) -> float:
        """The factor by which the job's link is faster than the others', and its bytes count less.

        It stands for a coding that the rival has on paper. Streaming DiLoCo is charged 4 bits for a
        value, and SparseLoCo the entropy of its indices. Neither pays for that in time or in loss.
        """
        if self.method == TORCHFT:
            return 32 / 4
        if self.method == SPARSELOCO:
            return sparseloco.BITS / sparseloco.coded_bits(1 / self.settings["one_in"])
        return 1


def commands(job: Job, folder: Path) -> list[str]:
    """Return the command of each node. Rank 0 writes `result.json` into the folder."""
    arguments = shlex.join([json.dumps(asdict(job)), str(folder / "result.json")])
    program = f"-m benchmarks.race.train {arguments}"
    prefix = "consensus-opt run --method auto -- " if job.method == AUTO else ""
    return [prefix + line for line in launch.commands("torchrun", program, folder, job.nodes, 1)]


def run(job: Job, step_alone: float | None = None) -> Run:
    """Run a job. One behind a link needs the seconds of a step without a network.

    Returns:
        The job's fields, `step_alone`, the result of `train`, and the bytes that the first node is
        charged for.
    """
    bandwidth = network.bandwidth_for(MODEL_BYTES, job.link * step_alone) if job.link else _FAST
    with (
        TemporaryDirectory() as name,
        network.cluster(job.nodes, job.credit * bandwidth, job.round_trip / 1000) as nodes,
    ):
        folder = Path(name)
        environment = launch.write_ssh(folder, nodes) | ENVIRONMENT
        launch.on_nodes(commands(job, folder), folder, _TIMEOUT, **environment).checked()
        result = json.loads((folder / "result.json").read_text())
        charged = round(network.bytes_sent(nodes[0]) / job.credit)
    return asdict(job) | {"step_alone": step_alone} | result | {"bytes": charged}
