"""DDP and controlled streaming, each as one rank trains with it."""

from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.store import Run
from benchmarks.common.tasks import Task, loss
from consensus_opt import ConsensusOptimizer, RoundRecord, controlled_streaming

DDP, STREAMING = "DDP", "controlled_streaming()"
BUCKETS = 12
"""DDP's 25 MB are a twelfth of distilgpt2. Small models get the same share, so DDP overlaps."""


class Training:
    """One rank's training of a task by a contender; constructing it is a collective call.

    Each rank is a node. `options` are the arguments of streaming.
    """

    def __init__(self, name: str, task: Task, seed: int, **options: float) -> None:
        rank, size = dist.get_rank(), dist.get_world_size()
        torch.manual_seed(seed)
        self.model = self.network = task.model()
        self.batches = ((x[rank], y[rank]) for x, y in task.batches(seed, size))
        self.optimizer = task.optimizer(self.model.parameters())
        self.records: list[RoundRecord] = []
        if name == DDP:
            self.network = _overlapping_ddp(self.model)
        else:
            self.network = DistributedDataParallel(self.model)
            method = controlled_streaming(**options)
            self.optimizer = ConsensusOptimizer(
                self.optimizer, method, model=self.network, telemetry=self.records.append
            )
        self.schedule = task.schedule(self.optimizer)

    def steps(self) -> Iterator[int]:
        """Train, and yield the number of steps after each one."""
        for step, (x, y) in enumerate(self.batches, start=1):
            loss(self.network(x), y).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.schedule.step()
            yield step

    def finish(self) -> None:
        """Give all ranks the same parameters; a collective call."""
        if isinstance(self.optimizer, ConsensusOptimizer):
            self.optimizer.synchronize()


@torch.no_grad()
def evaluate(task: Task, state: dict[str, Tensor]) -> Run:
    """Return the held-out loss and accuracy of the ranks' mean model.

    All ranks have to call this, and each evaluates a part of the data.
    """
    model = task.model().eval()
    model.load_state_dict(state)
    floats = (each for each in model.state_dict().values() if each.is_floating_point())
    average_parameters(floats, dist.group.WORLD)
    x, y = (each.chunk(dist.get_world_size())[dist.get_rank()] for each in task.held_out())
    logits = torch.cat([model(piece) for piece in x.split(64)])
    found = torch.stack([loss(logits, y), (logits.argmax(-1) == y).float().mean()])
    dist.all_reduce(found)
    found = (found / dist.get_world_size()).nan_to_num(nan=torch.finfo().max)  # JSON has no NaN
    return {"loss": round(found[0].item(), 4), "accuracy": round(found[1].item(), 4)}


def size_in_bytes(model: nn.Module) -> int:
    """Return what each of two nodes sends in an all-reduce of the gradients."""
    return sum(parameter.nbytes for parameter in model.parameters())


def _overlapping_ddp(model: nn.Module) -> DistributedDataParallel:
    megabytes = size_in_bytes(model) / 2**20 / BUCKETS
    network = DistributedDataParallel(model, bucket_cap_mb=megabytes, gradient_as_bucket_view=True)
    network.broadcast_buffers = False  # BatchNorm's statistics are averaged once, at the end
    return network
