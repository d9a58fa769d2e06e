"""Seconds lost for a death: in an elastic job, and under `torchrun --max-restarts`.

They are the time from the kill until training is three periods further, minus their usual time.
torchrun gets its best case: its agent survives, sees the death at once, and restarts all three.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import torch.distributed as dist

from benchmarks.common.launchers import ROOT
from benchmarks.elastic.nodes import Node, Site, enter
from benchmarks.elastic.training import PERIOD, Training
from consensus_opt import checkpoint
from consensus_opt.elastic.store import Settings

STEP = 0.2
MINUTE = round(60 / STEP)
KILLS = (MINUTE // 2, MINUTE + MINUTE // 6, MINUTE + 5 * MINUTE // 6)
"""Steps that are 30, 10 and 50 seconds after a checkpoint: half a minute on average."""
STEPS = 4 * MINUTE


def elastic(namespaces: list[str]) -> list[float]:
    """Return the seconds that each death costs, with the admission of a replacement."""
    with Site(namespaces) as site:
        site.start_store(3, Settings().silence)
        for place in range(3):
            site.start(_train, place=place)
        for step in KILLS:
            _reached(site, step)
            site.processes[-1].kill()
            site.start(_train, place=2)
        return [_lost(site, step) for step in KILLS]


def restarts(namespaces: list[str]) -> list[float]:
    """Return the same where all start again from the checkpoint of the last full minute."""
    with Site(namespaces) as site, (site.folder / "torchrun.log").open("w") as log:
        line = [
            "ip",
            "netns",
            "exec",
            namespaces[-1],
            sys.executable,
            "-m",
            "torch.distributed.run",
        ]
        line += ["--nproc-per-node=3", "--max-restarts=3", f"--master-addr={site.address.host}"]
        line += ["--master-port=29500", "-m", __name__, str(site.folder), *namespaces]
        with subprocess.Popen(line, cwd=ROOT, stdout=log, stderr=log) as agent:
            try:
                for step in KILLS:
                    _reached(site, step)
                    os.kill(site.events("start")[-1]["pid"], signal.SIGKILL)
                return [_lost(site, step) for step in KILLS]
            finally:
                agent.terminate()


def _reached(site: Site, step: int) -> float:
    """Return when a node first began this step."""
    return site.wait(lambda: [e["time"] for e in site.events("step") if e["step"] == step], 300)[0]


def _lost(site: Site, step: int) -> float:
    before, kill, after = (_reached(site, step + k * 3 * PERIOD) for k in (-1, 0, 1))
    return (after - kill) - (kill - before)


def _train(node: Node) -> None:
    training, saves = Training(STEPS, node.number), node.folder / "saves"
    model, optimizer, scheduler = training.model, training.optimizer, training.scheduler
    if checkpoint.latest(saves):
        scheduler.load_state_dict(checkpoint.load(saves, model, optimizer))
    node.say("start", pid=os.getpid())
    for step in optimizer.steps(STEPS, scheduler):
        node.say("step", step=step)
        training.step(STEP)
        if optimizer.clock % MINUTE == 0:
            checkpoint.save(saves, model, optimizer, scheduler.state_dict())


def _be_a_rank(folder: str, *namespaces: str) -> None:
    rank, attempt = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"]
    enter(namespaces[rank])
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    dist.init_process_group("gloo", f"file://{folder}/group{attempt}", rank=rank, world_size=3)
    _train(Node(rank, Path(folder)))


if __name__ == "__main__":
    _be_a_rank(*sys.argv[1:])
