"""Streaming on real ranks whose data differ, and models that are split over ranks.

One job of four ranks runs all checks; each asserts on every rank.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    auto,
    controlled_streaming,
    local_sgd,
    quantized_gradients,
    streaming,
)
from consensus_opt.integrations import fsdp
from consensus_opt.integrations.ddp import local_gradients
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.prefix.auto_applications import loss_of, network
from tests.support.four_workers import of_all
from tests.support.launchers import Checks
from tests.support.problems import flat, mlp
from tests.support.shared_jobs import run_selected
from tests.unit.methods.test_trust_ratio import Scaled, ratio

CHECKS = Checks()
LARS = partial(Scaled, scale=ratio, trust_coefficient=0.001)


def wrap(model: Any, method: Any = None, inner: Any = torch.optim.AdamW, **options: Any) -> Any:
    method = method or controlled_streaming()
    return ConsensusOptimizer(inner(model.parameters()), method, model=model, timeout=60, **options)


def train(model: Any, optimizer: Any, steps: int, classes_of: int | None = None) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), optimizer.clock, classes_of).backward()
        optimizer.step()


def are_equal(values: Tensor) -> bool:
    return bool((of_all(values) == values).all())


def pairs() -> tuple[Any, Any]:
    """Return this rank's group of two neighbours, and its group across those."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "inside"))
    return mesh["inside"].get_group(), mesh["across"].get_group()


# ---------------------------------------------------------------------- the fall back


@CHECKS.add
def own_classes_end_streaming_with_and_without_ddp(rank: int) -> None:
    for model in network(), DDP(network()):
        optimizer = wrap(model)
        train(model, optimizer, 14, classes_of=rank // 2)
        assert optimizer.method == quantized_gradients()
        assert are_equal(flat(model))


@CHECKS.add
def shuffled_classes_do_not(rank: int) -> None:
    train(model := network(), optimizer := wrap(model), 24)
    assert optimizer.method == controlled_streaming()


@CHECKS.add
def nodes_and_sharded_replicas_change_too(rank: int) -> None:
    train(model := DDP(network()), optimizer := wrap(model, streaming(), LARS, replica_size=2), 4)
    assert optimizer.method == quantized_gradients()
    assert are_equal(flat(model))
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    sharded = fully_shard(network(), mesh=mesh["shard"])
    optimizer = fsdp.consensus(sharded, torch.optim.AdamW(sharded.parameters()), streaming(), mesh)
    train(sharded, optimizer, 14, classes_of=rank // 2)
    assert optimizer.method == quantized_gradients()
    assert are_equal(torch.cat([p.full_tensor().flatten() for p in sharded.parameters()]))


@CHECKS.add
def an_overflow_on_one_rank_puts_the_change_off(rank: int) -> None:
    optimizer = wrap(model := DDP(network()), inner=LARS)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(6):
        optimizer.zero_grad()
        overflows = rank == 1 and step < 3
        scaler.scale(loss_of(model, rank, step) * (torch.inf if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        assert (optimizer.method == quantized_gradients()) == (step >= 3)
    assert are_equal(torch.tensor([scaler.get_scale()]))
    assert are_equal(flat(model))


@CHECKS.add
def in_join_all_ranks_raise_with_and_without_data(rank: int) -> None:
    optimizer = wrap(model := network(), inner=LARS)
    refusal = r"as LARS does.*cannot change to identical workers: optimizer.join\(\).*SGD or AdamW"
    with pytest.raises(ValueError, match=refusal), optimizer.join():
        train(model, optimizer, 1 if rank == 3 else 8)


@CHECKS.add
def under_tensor_parallelism_all_ranks_raise(rank: int) -> None:
    shards, across = map(TorchTransport, pairs())
    optimizer = wrap(model := network(), inner=LARS, transport=across, shards=shards)
    with pytest.raises(ValueError, match="cannot change to identical workers: shards= spans 2"):
        train(model, optimizer, 4)
    optimizer.set_method(local_sgd(2))
    train(model, optimizer, 4)


# ---------------------------------------------------------------------- split models


def assert_refused(model: nn.Module, sign: str, wrapping: Callable[..., Any] = wrap) -> None:
    """Each rank has weights of its own, which a broadcast would overwrite."""
    for method in controlled_streaming(), local_sgd(4), auto():
        for parameter in model.parameters():
            nn.init.constant_(parameter, dist.get_rank())
        with pytest.raises(ValueError, match=sign):
            wrapping(model, method)
        assert (flat(model) == dist.get_rank()).all()


@CHECKS.add
def marked_shards_are_refused_also_if_they_are_frozen(rank: int) -> None:
    model = mlp()
    model[0].weight.tensor_model_parallel = True
    assert_refused(model, "marked tensor_model_parallel.*shards=TorchTransport")
    model[0].requires_grad_(False)
    head = partial(torch.optim.AdamW, list(model[2].parameters()))
    assert_refused(model, "marked tensor_model_parallel", partial(wrap, inner=lambda _: head()))


@CHECKS.add
def marked_parameters_in_a_ddp_over_all_ranks_are_no_shards(rank: int) -> None:
    model = DDP(network())
    next(model.parameters()).tensor_model_parallel = True
    train(model, optimizer := wrap(model), 2)
    assert optimizer.clock == 2


@CHECKS.add
def a_ddp_over_some_ranks_is_refused_wherever_it_is(rank: int) -> None:
    _, across = pairs()
    ddp = DDP(mlp(), process_group=across)
    for given in ddp, ddp.module:
        assert_refused(given, r"DistributedDataParallel spans (only the ranks \[|2 ranks)")
    optimizer = wrap(local_gradients(ddp), local_sgd(4), transport=TorchTransport(across))
    assert optimizer.transport.size == 2
    assert (flat(ddp) == rank % 2).all()


@CHECKS.add
def a_pipeline_stage_is_refused(rank: int) -> None:
    inside, across = pairs()
    stage = PipelineStage(nn.Linear(4, 4), rank % 2, 2, torch.device("cpu"), group=inside)
    assert_refused(stage.submod, "one stage of a pipeline over 2 ranks")
    wrap(stage.submod, transport=TorchTransport(across))
    assert (flat(stage.submod) == rank % 2).all()


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
