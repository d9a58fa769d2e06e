"""The script of the nodes in these tests, and faults at chosen messages of a real transport.

No test waits for a silence that a busy host could cause too: the test itself tells the store who
has died. ``test_faults.py`` alone, whose checks hold whoever is left out, lets heartbeats decide.
"""

import hashlib
import itertools
import os
import random
import signal
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import tests.support.harness  # noqa: F401 - tells the fork server what to import
from benchmarks.elastic.nodes import Node
from consensus_opt import ConsensusOptimizer, Method, checkpoint
from consensus_opt.elastic import membership
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.transport import MemberTransport

SILENCE = 100.0


def checksum(tensors: Iterable[Tensor]) -> str:
    return hashlib.sha1(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()


def join_group(node: Node, ranks: int) -> None:
    """Make a default process group with the neighbouring numbers."""
    group, rank = divmod(node.number, ranks)
    file = f"file://{node.folder}/group{group}"
    dist.init_process_group("gloo", init_method=file, rank=rank, world_size=ranks)


class Training:
    """A small regression with BatchNorm, Adam and a schedule."""

    def __init__(
        self, method: Method, seed: int = 0, width: int = 8, lr: float = 0.01, **options: Any
    ) -> None:
        membership._LONGEST_PAUSE = 0.1
        torch.manual_seed(seed)
        layers: tuple[nn.Module, ...]
        layers = nn.Linear(4, width, bias=False), nn.BatchNorm1d(width), nn.Linear(width, 1)
        if method.compress == "low_rank":  # it needs a large matrix
            layers = *layers[:2], nn.Linear(width, 128), nn.Linear(128, 128), nn.Linear(128, 1)
        self.model: nn.Module = nn.Sequential(*layers)
        if options.get("replica_size"):
            self.model = DistributedDataParallel(self.model)
        inner = torch.optim.Adam([{"params": self.model.parameters(), "lr": lr}])
        self.optimizer = ConsensusOptimizer(inner, method, model=self.model, **options)
        self.scheduler = self._decay = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.999)

    def step(self) -> float:
        x = torch.randn(8, 4)
        loss = (self.model(x)[:, 0] - x.sum(1)).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.report_loss(loss)
        self.optimizer.step()
        self.scheduler.step()
        return loss.item()

    def own(self) -> str:
        return checksum(self.model.parameters())

    def mean(self) -> str:
        self.optimizer.eval()
        found = self.own()
        self.optimizer.train()
        return found

    def state(self) -> dict[str, Any]:
        """Return what is identical on all members; a collective call."""
        optimizer = self.optimizer
        return {
            "mean": self.mean(),
            "clock": optimizer.clock,
            "rounds": optimizer.rounds,
            "lr": optimizer.param_groups[0]["lr"],
            "epoch": self._decay.last_epoch,
            "adam": [float(each["step"]) for each in optimizer.state.values()],
        }


def before_each_wait(action: Callable[[MemberTransport], object]) -> None:
    """Call an action when a message is in flight, and this process has not waited for it yet."""
    finish = MemberTransport._finish

    def disturbed(transport: MemberTransport, *arguments: Any) -> None:
        action(transport)
        finish(transport, *arguments)

    MemberTransport._finish = disturbed


def break_links(node: Node, apart: int) -> None:
    """Close this process's connections at seeded messages, often after the others have theirs."""
    chance = random.Random(node.number)
    left = [chance.randrange(apart)]

    def count(transport: MemberTransport) -> None:
        left[0] -= 1
        if left[0] < 0:
            left[0] = chance.randrange(apart, 2 * apart)
            node.say("break")
            time.sleep(chance.choice([0, 0.03]))
            transport.abandon()

    before_each_wait(count)


def lose_votes(node: Node, apart: int) -> None:
    """Lose the others' votes on some calls, which they commit because they have this one's."""
    vote, calls = Job._vote, itertools.count(1)

    def lost(job: Job) -> bool | None:
        found = vote(job)
        if next(calls) % apart:
            return found
        node.say("break")
        return None

    Job._vote = lost


def die_at_message(number: int) -> None:
    left = iter(range(number))
    before_each_wait(lambda _: next(left, None) is None and os.kill(os.getpid(), signal.SIGKILL))


def until_told(node: Node, method: Method, death: str = "", ranks: int = 1) -> None:
    """Train, evaluate and save until the file "stop" is there; die in the place that is named."""
    if ranks > 1:
        join_group(node, ranks)
    training = Training(method, node.number, replica_size=ranks if ranks > 1 else None)
    optimizer, evaluations = training.optimizer, 0

    def reach(place: str, message: int) -> None:
        if place == death and (evaluations or place == "joining"):
            die_at_message(message)

    reach("joining", 3)
    for step in optimizer.steps(10**6, training.scheduler):
        reach("round", 1)
        training.step()
        if step % 8 == 7:
            time.sleep(0.1)
            reach("eval", 1)
            node.say("state", state=training.state(), size=optimizer.transport.size)
            if (node.folder / "saves").exists():
                reach("save", 12)
                checkpoint.save(node.folder / "saves", training.model, optimizer)
            evaluations += 1
            if optimizer.mean_of((node.folder / "stop").exists()):
                break
