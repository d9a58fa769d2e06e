"""What a step of quantized gradients waits for."""

from typing import Any

from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import quantized_gradients
from consensus_opt.integrations import fsdp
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
