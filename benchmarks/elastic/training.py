"""The script of each node: the language model with local SGD, in an elastic or ordinary job."""

import hashlib
import os
import time
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.elastic.nodes import Node, Site
from consensus_opt import ConsensusOptimizer, Method, local_sgd

PERIOD, BATCH = 12, 8
BANDWIDTH = 1e9 / 8


class Training:
    """Model, optimizer and schedule of one node, which draws batches with its own seed."""

    def __init__(
        self,
        steps: int,
        seed: int,
        method: Method | None = None,
        batch: int = BATCH,
        **options: Any,
    ) -> None:
        self.task = task = replace(LANGUAGE_MODEL, steps=steps, batch=batch)
        torch.manual_seed(0)
        self.model, self._generator = task.model(), torch.Generator().manual_seed(seed)
        inner, method = task.optimizer(self.model.parameters()), method or local_sgd(PERIOD)
        self.optimizer = ConsensusOptimizer(inner, method, model=self.model, **options)
        self.scheduler = task.schedule(self.optimizer)
        task.draw(1, self._generator)  # reads the text, for which nobody should wait later

    def step(self, seconds: float = 0.0) -> None:
        """Take a step whose gradients take at least so long, as if a GPU computed them."""
        ready = time.monotonic() + seconds
        x, y = self.task.draw(self.task.batch, self._generator)
        self.optimizer.zero_grad()
        loss(self.model(x), y).backward()
        time.sleep(max(0.0, ready - time.monotonic()))
        self.optimizer.step()
        self.scheduler.step()

    def bits(self) -> str:
        """Return a hash of the parameters, and the learning rate."""
        values = parameters_to_vector(self.model.parameters()).detach().numpy()
        return f"{hashlib.sha1(values).hexdigest()} {self.optimizer.param_groups[0]['lr']}"

    def report_loss(self, node: Node) -> None:
        """Let one node evaluate the mean model."""
        with self.optimizer.averaged():
            if self.optimizer.transport.rank == 0:
                node.say("loss", loss=self.task.held_out_loss(self.model))


def init_process_group(node: Node, size: int) -> None:
    """Connect the nodes of an ordinary job."""
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    file = f"file://{node.folder}/group"
    dist.init_process_group("gloo", init_method=file, rank=node.number, world_size=size)


def undisturbed_loss(namespaces: list[str], steps: int, method: Method) -> float:
    """Return the held-out loss of an ordinary job on three nodes."""
    with Site(namespaces) as site:
        for place in range(3):
            site.start(_train, steps, method, place=place)
        site.finish(3600)
        return site.events("loss")[0]["loss"]


def _train(node: Node, steps: int, method: Method) -> None:
    init_process_group(node, 3)
    training = Training(steps, node.number, method)
    for _ in range(steps):
        training.step()
    training.report_loss(node)
    dist.barrier()
