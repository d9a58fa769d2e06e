"""Two nodes of two ranks under DistributedDataParallel, and what one rank does alone in them."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    controlled_streaming,
    diloco,
    dppf,
    gossip_sgd,
    local_sgd,
    streaming,
)
from consensus_opt.integrations.ddp import local_gradients
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport
from tests.support.problems import loss_of, mlp

ADAM = partial(torch.optim.AdamW, lr=0.02)
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
STREAMED: dict[str, tuple[Method, Any]] = {
    "recommended": (controlled_streaming(), ADAM),
    "waiting": (controlled_streaming(), SGD),
    "fp16": (streaming(), ADAM),
    "delay": (controlled_streaming(share=0.25, delay=3), ADAM),
    "int8": (streaming(compress="int8"), ADAM),
    "ring": (controlled_streaming(topology="ring"), ADAM),
    "streamed DPPF": (dppf(2, stream=True), SGD),
}
PERIODIC: dict[str, tuple[Method, Any]] = {
    "overlap": (gossip_sgd("ring", overlap=True), SGD),
    "state": (local_sgd(4, state="average"), ADAM),
    "local SGD": (local_sgd(4), ADAM),
    "delayed DiLoCo": (diloco(4, delay=3), ADAM),
    "delay of 1": (local_sgd(4, delay=1, compress="int8"), ADAM),
    "DPPF": (dppf(4), SGD),
    "variates": (local_sgd(4, state="control_variates"), SGD),
}
METHODS = STREAMED | PERIODIC


@cache
def _connection() -> tuple[Any, HierarchicalTransport]:
    """Runs share it, so each also shows that the one before has left no message behind."""
    lists = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
    groups = [dist.new_subgroups_by_enumeration(each)[0] for each in lists]
    return groups[0], HierarchicalTransport(*(TorchTransport(group, 30) for group in groups))


class Node:
    """This rank's part of a training whose script has a collective call of its own in each step."""

    def __init__(self, name: str, inner_state: Any = None) -> None:
        method, make = METHODS[name]
        group, transport = _connection()
        self.rank = dist.get_rank()
        self.model = mlp()
        self.ddp = nn.parallel.DistributedDataParallel(self.model, process_group=group)
        local_gradients(self.ddp, group)
        inner = make(self.model.parameters())
        if inner_state is not None:
            inner.load_state_dict(inner_state)
        self.optimizer = ConsensusOptimizer(inner, method, model=self.ddp, transport=transport)
        self.gaps: list[float] = []  # after each step, between the ranks of a node
        self.rows = torch.empty(0)

    def train(self, steps: int, between: Callable[[Node], object] = lambda _: None) -> Node:
        for _ in range(steps):
            between(self)
            self.optimizer.zero_grad()
            loss_of(self.ddp, self.rank, len(self.gaps)).backward()
            self.optimizer.step()
            self.gaps.append(self.gap())
        return self

    def values(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def gap(self) -> float:
        """Return the largest difference in a weight between the ranks of a node; collective."""
        own = self.values()
        self.rows = own.new_empty(4, len(own))
        dist.all_to_all_single(self.rows, own.repeat(4, 1))
        return float((self.rows[::2] - self.rows[1::2]).abs().max())


def on(ranks: tuple[int, ...], action: Callable[[Node], object]) -> Callable[[Node], object]:
    return lambda node: node.rank in ranks and action(node)
