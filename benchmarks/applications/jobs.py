"""Starts a job on nodes of its own, and follows its steps by the lines that it prints."""

import math
import re
import shlex
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks import network
from benchmarks.applications.programs import Application
from benchmarks.common import launchers, store
from benchmarks.nodes.launch import VISION, on_nodes, write_ssh

PLAIN = "plain"
_TIMEOUT = 1800
_PYTHONPATH = f"{VISION}:{Path(__file__).parent / 'modules'}"
"""The clone is not on it, so that the jobs import the installed package."""
_ENVIRONMENT = {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_DATASETS_CACHE": "datasets_cache",
    "HOROVOD_CYCLE_TIME": "20",  # polling every millisecond slows a node of one core
    "HOROVOD_GLOO_TIMEOUT_SECONDS": str(_TIMEOUT),  # its 30 s would end a suspended job
    "OMP_WAIT_POLICY": "PASSIVE",  # Horovod's example starts four threads on each rank
}


@dataclass(frozen=True)
class Job:
    """One start of an application. It has the prefix unless it is plain or edited."""

    application: Application
    root: Path
    method: str = PLAIN
    edited: bool = False
    resumed: bool = False

    @property
    def key(self) -> dict[str, Any]:
        """The values that identify its stored run."""
        how = {"method": self.method, "edited": self.edited, "resumed": self.resumed}
        return {"application": self.application.name, **how}

    @property
    def folder(self) -> Path:
        suffix = "_edited" if self.edited else "_resumed" if self.resumed else ""
        return self.root / self.application.name / (self.method.partition("(")[0] + suffix)

    def prepare(self) -> list[str]:
        """Make its folder anew, and return the commands of its nodes."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir()
        application = self.application
        whole = Job(application, self.root, self.method)
        earlier = Path("..", whole.folder.name) if self.resumed else None
        arguments = application.arguments(self.folder, self.edited, earlier)
        arguments = f"{arguments.strip()} {application.flags}"
        lines = application.commands(arguments.strip(), self.folder, self.edited)
        if self.method == PLAIN or self.edited:
            return lines
        options = f"--method {shlex.quote(self.method)} {application.prefix_options()}"
        return [f"consensus-opt run {options.strip()} -- {line}" for line in lines]


class Running:
    """A job that has started. `ends` has the time at which `read` first saw each of its steps."""

    def __init__(
        self, job: Job, nodes: list[str], command: str, outcome: Future[launchers.Run]
    ) -> None:
        self.job = job
        self.nodes = nodes
        self.command = command
        self.outcome = outcome
        self.ends: dict[str, float] = {}
        self._log = job.folder / "node0.log"
        self._position = 0

    def read(self) -> None:
        """Find the steps in the lines that have been completed since the last call."""
        with self._log.open("rb") as log:
            log.seek(self._position)
            *lines, _incomplete = re.split(rb"[\r\n]", log.read())
        for line in lines:
            self._position += len(line) + 1
            step = re.search(self.job.application.step_pattern, line.decode(errors="replace"))
            if step:
                self.ends.setdefault(step[0], time.monotonic())

    def step_time(self, after: int, until: int) -> float:
        """Return the mean seconds of the steps between the ends of two steps, counted from 1."""
        ends = list(self.ends.values())
        return round((ends[until - 1] - ends[after - 1]) / (until - after), 4)

    def failure(self, what: str) -> launchers.LaunchError:
        return launchers.LaunchError(f"the job {what}; its logs are in {self.job.folder}")

    def result(self) -> store.Run:
        """Wait for the end, and check that the job has taken the right steps with its method."""
        job, application = self.job, self.job.application
        ended = self.outcome.result()
        self.read()
        steps = application.steps // 2 if job.resumed else application.steps
        if ended.status or len(self.ends) != steps:
            raise self.failure(f"took {len(self.ends)} of {steps} steps, status {ended.status}")
        output = self._log.read_text(errors="replace")
        start = f"Training starts on {application.nodes} workers .*{job.method.partition('(')[0]}"
        if job.method != PLAIN and not re.search(start, output):
            raise self.failure(f"did not run {job.method} between its nodes")
        losses = re.findall(application.loss_pattern, output)
        if not losses or not math.isfinite(float(losses[-1])):
            raise self.failure("printed no finite held-out loss")
        return job.key | {
            "steps": steps,
            "loss": float(losses[-1]),
            "sent": network.bytes_sent(self.nodes[0]),
            "seconds": round(ended.seconds),
            "versions": {name: version(name) for name in (application.package, "torch")},
            "command": self.command,
        }


@contextmanager
def started(job: Job, bandwidth: float) -> Iterator[Running]:
    """Start a job behind links of so many bytes a second. Leaving the block ends it."""
    commands = job.prepare()
    (job.folder / "node0.log").touch()
    begin = f"cd {job.folder}; export PYTHONPATH={_PYTHONPATH}"
    lines = [f"{begin}; {command} >>node$NODE.log 2>&1" for command in commands]
    with (
        ThreadPoolExecutor(1) as thread,
        network.cluster(job.application.nodes, bandwidth, label=job.folder.name) as nodes,
    ):
        variables = write_ssh(job.folder, nodes) | _ENVIRONMENT
        outcome = thread.submit(on_nodes, lines, job.folder, _TIMEOUT, **variables)
        yield Running(job, nodes, commands[0], outcome)


def advance(jobs: Sequence[Running], step: int) -> None:
    """Let these jobs run, and suspend each one when it has finished this step."""
    release(jobs)
    waiting = list(jobs)
    while waiting:
        time.sleep(0.005)
        for running in list(waiting):
            has_ended = running.outcome.done()
            running.read()
            if len(running.ends) >= step:
                network.send_signal(running.nodes, signal.SIGSTOP)
                waiting.remove(running)
            elif has_ended:
                raise running.failure(f"ended before step {step}")


def release(jobs: Sequence[Running]) -> None:
    """Let suspended jobs go on."""
    for running in jobs:
        network.send_signal(running.nodes, signal.SIGCONT)
