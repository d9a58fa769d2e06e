"""Scripts in which streaming takes shorter steps than DDP, and so changes to low-rank gradients.

One job of four ranks runs all checks; each asserts on every rank.
"""

import math
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import clip_grad_norm_

from consensus_opt import ConsensusOptimizer, controlled_streaming, low_rank_gradients
from consensus_opt.integrations import fsdp
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.as_named import as_named
from tests.support.launchers import Checks
from tests.support.shared_jobs import run_selected

CHECKS = Checks()
GAP = 0.03
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
STREAMING = controlled_streaming()


class Script(NamedTuple):
    """A training; ``batch`` draws so many samples from a generator."""

    model: Callable[[], nn.Module]
    batch: Callable[[int, torch.Generator], tuple[Tensor, Tensor]]
    size: int
    inner: Any
    steps: int = 150
    clip: float | None = None
    compiles: bool = False


def mlp(width: int = 96) -> nn.Module:
    hidden = nn.Linear(64, width), nn.GELU(), nn.Linear(width, width), nn.GELU()
    return nn.Sequential(*hidden, nn.Linear(width, 32))


def points(rows: int, source: torch.Generator) -> tuple[Tensor, Tensor]:
    truth = torch.randn(64, 32, generator=torch.Generator().manual_seed(0))
    x = torch.randn(rows, 64, generator=source)
    return x, (x @ truth + 2 * torch.randn(rows, 32, generator=source)).argmax(1)


def table() -> nn.Module:
    embedding = nn.Embedding(4000, 16)
    nn.init.normal_(embedding.weight, std=0.02)
    return nn.Sequential(embedding, nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 10))


def ids(rows: int, source: torch.Generator) -> tuple[Tensor, Tensor]:
    topics = torch.randint(10, (4000,), generator=torch.Generator().manual_seed(0))
    x = torch.multinomial(torch.arange(1.0, 4001) ** -0.5, rows, True, generator=source)
    is_true = torch.rand(rows, generator=source) > 0.1
    return x, topics[x].where(is_true, torch.randint(10, (rows,), generator=source))


class LanguageModel(nn.Module):
    """Its tables of positions and of tokens are most of it, and the second is tied to its head."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(2000, 16), nn.Embedding(2048, 16)
        self.block = nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True)

    def forward(self, text: Tensor) -> Any:
        x = self.tokens(text) + self.positions(torch.arange(text.shape[1]))
        mask = nn.Transformer.generate_square_subsequent_mask(text.shape[1])
        return self.block(x, mask) @ self.tokens.weight.T


CLIPPED = Script(mlp, points, 8, SGD, clip=1.0)
RARE_ROWS = Script(table, ids, 16, partial(torch.optim.AdamW, lr=0.01))
COMPILED = Script(partial(mlp, 128), points, 8, torch.optim.AdamW, steps=120, compiles=True)


def train(script: Script, model: nn.Module, optimizer: Any, seed: int | None = None) -> None:
    source = torch.Generator().manual_seed(1 + (dist.get_rank() if seed is None else seed))
    update = torch.compile(optimizer.step, backend="eager") if script.compiles else optimizer.step
    (group,) = optimizer.param_groups
    peak = group["lr"]
    for step in range(script.steps):
        if not script.compiles:
            group["lr"] = peak * min((step + 1) / 10, (1 + math.cos(math.pi * step / 150)) / 2)
        optimizer.zero_grad()
        x, y = script.batch(script.size, source)
        cross_entropy(model(x).flatten(0, -2), y.flatten()).backward()
        if script.clip is not None:
            clip_grad_norm_(model.parameters(), script.clip)
        update()


def start(script: Script, method: Any = STREAMING, **options: Any) -> tuple[DDP, Any]:
    torch.manual_seed(0)
    model = DDP(script.model())
    inner = script.inner(model.parameters())
    if method is None:
        return model, inner
    return model, ConsensusOptimizer(inner, method, model=model, timeout=120, **options)


def final_loss(script: Script, method: Any) -> tuple[float, Any]:
    model, optimizer = start(script, method)
    train(script, model, optimizer)
    x, y = script.batch(4096, torch.Generator().manual_seed(99))
    with torch.no_grad(), nullcontext() if method is None else optimizer.averaged():
        return cross_entropy(model.module.eval()(x), y).item(), getattr(optimizer, "method", None)


def keeps_the_loss_by_its_change(script: Script) -> None:
    plain, _ = final_loss(script, None)
    ours, method = final_loss(script, STREAMING)
    with as_named():
        unchanged, _ = final_loss(script, STREAMING)
    assert method == low_rank_gradients()
    assert ours < plain + GAP < unchanged, (plain, ours, unchanged)


def method_after(script: Script, steps: int = 12) -> Any:
    model, optimizer = start(script)
    train(script._replace(steps=steps), model, optimizer)
    return optimizer.method


@CHECKS.add
def clipped_sgd_keeps_the_loss(rank: int) -> None:
    keeps_the_loss_by_its_change(CLIPPED)


@CHECKS.add
def rare_rows_keep_the_loss(rank: int) -> None:
    keeps_the_loss_by_its_change(RARE_ROWS)


@CHECKS.add
def a_compiled_step_keeps_the_loss(rank: int) -> None:
    keeps_the_loss_by_its_change(COMPILED)


@CHECKS.add
def the_same_habits_with_the_other_kind_of_optimizer_go_on_streaming(rank: int) -> None:
    assert method_after(CLIPPED._replace(inner=torch.optim.AdamW, clip=0.25)) == STREAMING
    assert method_after(CLIPPED._replace(clip=100.0)) == STREAMING
    assert method_after(RARE_ROWS._replace(inner=SGD)) == STREAMING
    assert method_after(COMPILED._replace(inner=SGD)) == STREAMING


@CHECKS.add
def a_language_model_goes_on_streaming(rank: int) -> None:
    def text(rows: int, source: torch.Generator) -> tuple[Tensor, Tensor]:
        tokens = torch.multinomial(1 / torch.arange(1.0, 2001), rows * 33, True, generator=source)
        return tokens.view(rows, 33)[:, :-1], tokens.view(rows, 33)[:, 1:]

    assert method_after(Script(LanguageModel, text, 4, torch.optim.AdamW), 8) == STREAMING


@CHECKS.add
def the_shards_of_a_replica_add_up_their_norms(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    torch.manual_seed(0)
    model = fully_shard(mlp(), mesh=mesh["shard"])
    optimizer = fsdp.consensus(model, SGD(model.parameters()), STREAMING, mesh)
    train(CLIPPED._replace(steps=12, clip=0.25), model, optimizer)
    assert optimizer.method == low_rank_gradients()


def warnings_of(run: Callable[[], None]) -> list[str]:
    with warnings.catch_warnings(record=True, action="always") as caught:
        run()
    return [str(each.message) for each in caught if "may end above" in str(each.message)]


@CHECKS.add
def in_join_it_warns_and_changes_after_the_block(rank: int) -> None:
    model, optimizer = start(CLIPPED)

    def uneven() -> None:
        with optimizer.join():
            train(CLIPPED._replace(steps=2 if rank == 3 else 12, clip=0.25), model, optimizer)

    (text,) = warnings_of(uneven)
    assert "clips its own gradients" in text
    assert "optimizer.join()" in text
    assert optimizer.method == STREAMING
    optimizer.param_groups[0]["lr"] = 0.1  # the schedule has ended at another step on rank 3
    train(CLIPPED._replace(steps=2), model, optimizer)
    assert optimizer.method == low_rank_gradients()


@CHECKS.add
def under_tensor_parallelism_it_warns_and_goes_on(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "inside"))
    across, shards = (TorchTransport(mesh[name].get_group()) for name in ("across", "inside"))
    torch.manual_seed(0)
    model = mlp()
    inner = SGD(model.parameters())
    optimizer = ConsensusOptimizer(inner, STREAMING, model=model, transport=across, shards=shards)
    script = CLIPPED._replace(steps=12, clip=0.25)
    (text,) = warnings_of(partial(train, script, model, optimizer, rank // 2))
    assert "shards= spans 2" in text
    assert (optimizer.method, optimizer.clock) == (STREAMING, 12)


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=600)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
