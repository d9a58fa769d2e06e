"""A shard that comes from another node's disk arrives whole, and cannot run code."""

from pathlib import Path

import pytest
import torch

from tests.support.harness import run_ranks
from tests.unit.transports.test_plain_values import Touches

pytestmark = pytest.mark.deepspeed


def name_of(rank: int) -> str:
    return f"zero_pp_rank_{rank}_mp_rank_00_optim_states.pt"


def fetch(rank: int, folder: Path) -> list[str]:
    """Each rank has one shard on its own disk; that of rank 1 holds a foreign object."""
    from deepspeed.runtime.fp16.loss_scaler import DynamicLossScaler

    from consensus_opt.engines.deepspeed.checkpoints import conversion

    disk, target = folder / f"disk {rank}", folder / f"fetched {rank}"
    for each in disk, target:
        each.mkdir()
    held = Touches(folder / "touched") if rank else DynamicLossScaler(2**16, 1000, 1, 2, False)
    torch.save({"loss_scaler": held, "masters": torch.randn(999)}, disk / name_of(rank))
    conversion._CHUNK_BYTES = 1000
    errors: list[Exception] = []
    conversion._collect(conversion.Saved([disk], 2, frozenset()), target, errors)
    return [str(error) for error in errors]


def test_a_fetched_shard_may_hold_only_the_classes_of_deepspeed(tmp_path: Path) -> None:
    (refusal,), errors = run_ranks(2, fetch, tmp_path)
    assert "another rank has sent objects of" in refusal
    assert not (tmp_path / "touched").exists()
    assert errors == []
    sent, fetched = (tmp_path / each / name_of(0) for each in ("disk 0", "fetched 1"))
    assert fetched.read_bytes() == sent.read_bytes()
