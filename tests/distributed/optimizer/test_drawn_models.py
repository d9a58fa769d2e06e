"""Models with features drawn by a seed, against a bare twin that is averaged by name, by hand."""

import copy
import random
import warnings

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils.parametrizations import weight_norm

from consensus_opt import ConsensusOptimizer, checkpoint, gossip_sgd, local_sgd
from tests.support.engines import closing_groups
from tests.support.harness import run_ranks
from tests.support.launchers import attempt
from tests.support.problems import same
from tests.support.thoroughness import LONG, time_limit

SEEDS, PERIOD = range(48 if LONG else 16), 2


class Merging(nn.Linear):
    """Adds a low-rank change to its frozen weight in eval(), and subtracts it in train()."""

    def __init__(self) -> None:
        super().__init__(4, 4)
        self.weight.requires_grad = False
        self.down, self.up = nn.Parameter(torch.randn(1, 4)), nn.Parameter(torch.randn(4, 1))

    def train(self, mode: bool = True) -> Merging:
        if mode != self.training:
            self.weight.data += (self.up @ self.down).data * (-1 if mode else 1)
        return super().train(mode)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + (x @ (self.up @ self.down).T if self.training else 0)


class Caching(nn.Linear):
    """Computes in eval() the weight that it then uses."""

    def train(self, mode: bool = True) -> Caching:
        self.cached = None if mode else self.weight.detach().tanh()
        return super().train(mode)

    def forward(self, x: Tensor) -> Tensor:
        return x @ (self.weight.tanh() if self.training else self.cached) + self.bias


class Positions(nn.Module):
    """A table that grows to the longest input that it has met."""

    length = 0

    def forward(self, x: Tensor) -> Tensor:
        if len(x) > self.length:
            self.length = len(x)
            self.register_buffer("table", torch.arange(len(x)).cos()[:, None], persistent=False)
        return x + self.table[: len(x)]


def tied() -> nn.Module:
    layers = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    layers[2].weight = layers[0].weight
    return layers


LAYERS = {
    "tied": tied,
    "parametrized": lambda: weight_norm(nn.Linear(4, 4)),
    "frozen": lambda: nn.Linear(4, 4).requires_grad_(False),
    "norm": lambda: nn.BatchNorm1d(4),
    "merging": Merging,
    "caching": lambda: Caching(4, 4),
    "positions": Positions,
    "expert": lambda: nn.Linear(4, 4),
}


def drawn_model(seed: int, rank: int) -> nn.Module:
    draw = random.Random(seed)
    torch.manual_seed(100 * seed + rank)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    for name in draw.sample(sorted(LAYERS), draw.randint(2, 6)):
        model.add_module(name, LAYERS[name]())
    model._ddp_params_and_buffers_to_ignore = ["expert.weight", "expert.bias"]
    return model.double()


def shared(model: nn.Module, buffers: bool = True) -> list[Tensor]:
    found = model.state_dict().items() if buffers else model.named_parameters()
    return [t.data for name, t in found if "expert" not in name and t.is_floating_point()]


def average(tensors: list[Tensor]) -> None:
    for tensor in tensors:
        dist.all_reduce(tensor.div_(2))


def wrapped(
    model: nn.Module, draw: random.Random, order: int
) -> tuple[nn.Module, ConsensusOptimizer]:
    parameters = list(model.parameters())
    random.Random(order).shuffle(parameters)
    runs = DDP(model) if draw.random() < 0.5 else model
    given = torch.compile(runs, backend="eager") if draw.random() < 0.5 else runs
    method = draw.choice([local_sgd(PERIOD), gossip_sgd("ring", PERIOD)])
    inner = torch.optim.SGD(parameters, lr=0.05, momentum=0.5)
    return runs, ConsensusOptimizer(inner, method, model=given, timeout=30)


def evaluate(
    model: nn.Module, optimizer: ConsensusOptimizer, twin: nn.Module, draw: random.Random
) -> None:
    mean, x = copy.deepcopy(twin), torch.randn(draw.randint(4, 20), 4).double()
    average(shared(mean))
    for each in draw.sample([model, optimizer], 2):
        each.eval()
    torch.testing.assert_close(model(x), mean.eval()(x))
    for each in draw.sample([model, optimizer], 2):
        each.train()
    before = copy.deepcopy(model.train(draw.random() < 0.5).state_dict())
    optimizer.eval()
    optimizer.train()
    assert same(model.state_dict(), before)
    torch.testing.assert_close(model.eval()(x), twin.eval()(x))
    model.train(), twin.train()


def live(seed: int, rank: int, folder: str) -> None:
    draw, model, twin = random.Random(seed), drawn_model(seed, rank), drawn_model(seed, rank)
    runs, optimizer = wrapped(model, draw, order=rank * (seed % 3))
    bare = torch.optim.SGD(twin.parameters(), lr=0.05, momentum=0.5)
    for tensor in shared(twin):
        dist.broadcast(tensor, 0)
    for step in range(1, 8):
        x = torch.randn(4 + rank + step, 4).double()
        for net, stepping in ((runs, optimizer), (twin, bare)):
            stepping.zero_grad()
            net(x).sin().mean().backward()
            stepping.step()
        if step % PERIOD == 0:
            average(shared(twin, buffers=False))
        if step in (1, 5):
            evaluate(model, optimizer, twin, draw)
        if step == 3 and draw.random() < 0.5:
            checkpoint.save(folder, runs, optimizer)
            model = drawn_model(seed, rank + 2)
            runs, optimizer = wrapped(model, draw, order=7 + rank)
            checkpoint.load(folder, runs, optimizer)
        torch.testing.assert_close(model.state_dict(), twin.state_dict())


def live_all(rank: int, folder: str) -> list[int]:
    warnings.filterwarnings("error", module="consensus_opt")
    for seed in closing_groups(SEEDS):
        passed, trace = attempt(lambda seed=seed: live(seed, rank, f"{folder}/{seed}"))
        assert passed, f"seed {seed}: {trace}"
    return list(SEEDS)


def test_drawn_models_train_evaluate_and_resume_like_their_twins(tmp_path) -> None:
    assert run_ranks(2, live_all, str(tmp_path), timeout=time_limit(300)) == [list(SEEDS)] * 2
