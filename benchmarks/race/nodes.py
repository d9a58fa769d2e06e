"""What a node does in each method, beside the steps of its optimizer."""

from collections.abc import Iterable
from contextlib import ExitStack

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Optimizer

from benchmarks.race import sparseloco, streaming_diloco
from examples.imagenet_powersgd import register_powersgd

ALONE = "no network"
DDP = "DDP"
AUTO = "auto"
POWERSGD = "PowerSGD"
SPARSELOCO = "SparseLoCo"
TORCHFT = "torchft"
FRAGMENTS = 4
"""torchft sends the model in so many parts, which take turns."""


class Node:
    """A node that trains alone. All nodes start from the same weights, because they share a seed.

    Attributes:
        network: The module that a forward pass calls.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, steps: int) -> None:
        self.network = model
        self.steps = steps

    def after_step(self, taken: int) -> None:
        """Communicate if that is due. After the last step, the model has to be the common one."""


class DDPNode(Node):
    """PyTorch's DDP with its default arguments."""

    def __init__(self, model: nn.Module, optimizer: Optimizer, steps: int) -> None:
        super().__init__(DistributedDataParallel(model), optimizer, steps)


class PowerSGDNode(Node):
    """PyTorch's PowerSGD in bf16. It starts after two steps, which is the earliest that it can."""

    def __init__(self, model: nn.Module, optimizer: Optimizer, steps: int, rank: int) -> None:
        super().__init__(DistributedDataParallel(model, init_sync=False), optimizer, steps)
        register_powersgd(self.network, rank, steps, start=2, bf16=True)


class SparseLoCoNode(Node):
    """SparseLoCo, whose rounds block. One more round follows the last step."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        steps: int,
        period: int,
        one_in: int,
        outer_lr: float,
    ) -> None:
        super().__init__(model, optimizer, steps)
        self._period = period
        self._worker = sparseloco.SparseLoCo(model.parameters(), 1 / one_in, outer_lr)

    def after_step(self, taken: int) -> None:
        if taken % self._period == 0 or taken == self.steps:
            message = self._worker.send()
            messages = [torch.empty_like(message) for _ in range(dist.get_world_size())]
            dist.all_gather(messages, message)
            self._worker.receive(messages)


class TorchftNode(Node):
    """torchft's Streaming DiLoCo, with the longest delay that it allows.

    It starts no round that the training is too short to apply. In the end it takes the weights that
    all nodes share, so no model has to cross the link for that.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        steps: int,
        period: int,
        outer_lr: float,
        momentum: float,
        mixing: float,
    ) -> None:
        super().__init__(model, optimizer, steps)
        self._shared = {weights: weights.detach().clone() for weights in model.parameters()}
        fragments = streaming_diloco.split(list(self._shared), FRAGMENTS)
        outer = [self._outer_optimizer(fragment, outer_lr, momentum) for fragment in fragments]
        turn = period // FRAGMENTS
        self._last_round = steps - steps % turn
        self._rounds = ExitStack()
        self._rounds.enter_context(
            streaming_diloco.rounds(fragments, optimizer, outer, period, turn - 1, mixing)
        )

    def after_step(self, taken: int) -> None:
        if taken == self._last_round:
            self._rounds.close()
        if taken == self.steps:
            _copy(self._shared.values(), into=self._shared)

    def _outer_optimizer(self, fragment: nn.ParameterList, lr: float, momentum: float) -> Optimizer:
        """After its step, the fragment holds the shared weights until torchft mixes them."""
        outer = SGD(fragment, lr, momentum, nesterov=momentum > 0)
        shared = [self._shared[weights] for weights in fragment]
        outer.register_step_post_hook(lambda *_: _copy(fragment, into=shared))
        return outer


@torch.no_grad()
def _copy(sources: Iterable[Tensor], into: Iterable[Tensor]) -> None:
    for source, target in zip(sources, into, strict=True):
        target.copy_(source)


NODES: dict[str, type[Node]] = {
    ALONE: Node,
    DDP: DDPNode,
    AUTO: DDPNode,
    POWERSGD: PowerSGDNode,
    SPARSELOCO: SparseLoCoNode,
    TORCHFT: TorchftNode,
}
