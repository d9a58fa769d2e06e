"""Small trainings whose saved states cover each piece of the format between them.

A release writes its archive once, with that release installed and from an empty folder::

    torchrun --standalone --nproc-per-node 3 PATH/TO/states.py

The archive holds the states, and the numbers that the release reached when it resumed them.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import consensus_opt as co
from consensus_opt import ConsensusOptimizer, checkpoint
from consensus_opt.integrations import fsdp

RANKS, SAVED, END = 3, 11, 19
CONTROL = co.consensus_control("star", co.GradientNorm(0.01), (0.0, 1.0), accelerated=False)
METHODS = {
    "frozen_midway": co.local_sgd(3, state="average"),
    "delayed_int8": co.local_sgd(5, delay=3, compress="int8"),
    "overlapped": co.local_sgd(4, overlap=True, compress="bf16"),
    "gossip_references": co.gossip_sgd("ring", 3, compress="int8"),
    "graph_phase": co.gossip_sgd("one_peer_exponential", 3),
    "control_memory": CONTROL,
    "drift": co.dppf(2),
    "outer_adam": co.diloco(3, partial(torch.optim.Adam, lr=0.03)),
    "centre": co.easgd(3),
    "losses": co.lsgd(4),
    "gradient_norms": co.mgrawa(4),
    "period": co.quadratic_sync(0.12, min_period=2),
    "control_variates": co.local_sgd(3, state="control_variates"),
}
WAYS = [(name, way) for name in METHODS for way in ("checkpoint", "pickle", "before_wrapping")]
WAYS += [("delayed_int8", "state_dict"), ("overlapped", "state_dict"), ("sharded", "fsdp")]


def wave(phase: float, *shape: int) -> Tensor:
    """Return irregular numbers that depend on no random generator."""
    places = torch.arange(torch.Size(shape).numel(), dtype=torch.float64)
    return (places.square() + phase * (places + 1)).sin().view(shape)


def network() -> nn.Sequential:
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)).double()
    for number, parameter in enumerate(model.parameters()):
        parameter.data = wave(number, *parameter.shape) / 2
    return model


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


@dataclass
class Run:
    name: str
    model: Any
    optimizer: ConsensusOptimizer

    def train(self, until: int) -> Run:
        rank = dist.get_rank()
        for step in range(self.optimizer.clock, until):
            self.optimizer.param_groups[0]["lr"] = 0.1 * 0.95**step
            if self.name == "frozen_midway" and step >= SAVED - 1:
                self.model[0].requires_grad_(False)
            x = wave(RANKS * step + rank, 5, 3)
            leader = 1 if step < SAVED else 2  # losses before the save decide the round after it
            self.optimizer.zero_grad()
            loss = (self.model(x) - x[:, 1:]).square().mean() + 10 * (rank != leader)
            loss.backward()
            self.optimizer.report_loss(loss)
            self.optimizer.step()
        return self

    def numbers(self) -> Tensor:
        pieces = [p.to_local() if self.name == "sharded" else p for p in self.model.parameters()]
        counts = torch.tensor([self.optimizer.clock, self.optimizer.rounds])
        return torch.cat([*(piece.detach().flatten() for piece in pieces), counts])


def start(name: str, loaded: dict[str, Any] | None = None) -> Run:
    model = network()
    if name == "sharded":
        mesh = init_device_mesh("cpu", (RANKS, 1), mesh_dim_names=("replica", "shard"))
        fully_shard(model, mesh=mesh["shard"])
        return Run(name, model, fsdp.consensus(model, sgd(model), co.slowmo(3), mesh, timeout=30))
    inner = sgd(model)
    if loaded is not None:
        model.load_state_dict(loaded["model"])
        inner.load_state_dict(loaded["optimizer"])
    optimizer = ConsensusOptimizer(inner, METHODS[name], model=model, total_steps=END, timeout=30)
    return Run(name, model, optimizer)


def resume(folder: Path, name: str, way: str) -> Tensor:
    """Load a state, train to the end, and return this worker's parameters and counts."""
    rank, place = dist.get_rank(), folder / name
    if way == "pickle":
        run = Run(name, *torch.load(place / f"pickle-{rank}.pt", weights_only=False))
        run.optimizer.connect()
    elif way == "before_wrapping":
        run = start(name, torch.load(place / f"state-{rank}.pt", weights_only=True))
    elif way == "state_dict":
        run, state = start(name), torch.load(place / f"state-{rank}.pt", weights_only=True)
        run.model.load_state_dict(state["model"])
        run.optimizer.load_state_dict(state["optimizer"])
    else:
        run = start(name)
        (fsdp if way == "fsdp" else checkpoint).load(place, run.model, run.optimizer)
    return run.train(END).numbers()


def write(folder: Path) -> None:
    rank = dist.get_rank()
    for name in METHODS:
        run = start(name).train(SAVED)
        (folder / name).mkdir(parents=True, exist_ok=True)
        state = {"model": run.model.state_dict(), "optimizer": run.optimizer.state_dict()}
        torch.save(state, folder / name / f"state-{rank}.pt")
        torch.save((run.model, run.optimizer), folder / name / f"pickle-{rank}.pt")
        checkpoint.save(folder / name, run.model, run.optimizer)  # last: it ends a delayed round
    run = start("period")
    run.optimizer.param_groups[0]["lr"] = np.float64(0.25)
    checkpoint.save(folder / "numpy", run.model, run.optimizer)
    run = start("sharded").train(SAVED)
    fsdp.save(folder / "sharded", run.model, run.optimizer)
    dist.barrier()
    torch.save({each: resume(folder, *each) for each in WAYS}, folder / f"reached-{rank}.pt")
    dist.barrier()
    if rank == 0:
        shutil.make_archive(co.__version__, "xztar", folder)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    write(Path("states"))
    dist.destroy_process_group()
