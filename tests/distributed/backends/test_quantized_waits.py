"""What a step of quantized gradients waits for, and in which order its messages leave."""

from __future__ import annotations

from threading import Event
from typing import Any

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import quantized_gradients
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.integrations import fsdp
from consensus_opt.quantized._stages import Stages
from consensus_opt.transports.transport import Done
from tests.support.harness import run_ranks
from tests.support.quantized import counts_negotiations_as_waiting


def _sharded(model: Any, inner: Any) -> tuple[Any, Any]:
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard"))
    fully_shard(model, mesh=mesh["shard"])
    inner = type(inner)(model.parameters())
    return model, fsdp.consensus(model, inner, quantized_gradients(), mesh)


def _waits_under_fsdp(rank: int) -> None:
    counts_negotiations_as_waiting(_sharded, rank)


def test_a_negotiation_behind_the_buckets_counts_as_waiting() -> None:
    run_ranks(2, _waits_under_fsdp)


def _order_of_posts(rank: int) -> list[str]:
    stages = Stages(TorchTransport())
    may_post = Event()
    posted = []

    def send(name: str) -> Done:
        if name == "encoded":
            may_post.wait()
        posted.append(name)
        return Done()

    cpu = torch.device("cpu")
    stages.start(lambda: send("encoded"), lambda sent: sent, cpu)
    swap = stages.start_swap(lambda: send("swapped"), lambda sent: sent, cpu)
    may_post.set()
    swap.wait()
    stages.close()
    return posted


def test_a_swap_does_not_overtake_a_bucket_that_is_being_encoded() -> None:
    assert run_ranks(2, _order_of_posts) == [["encoded", "swapped"]] * 2
