"""The choice of ZeRO's workers for given amounts of memory, and the links between their files."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import nn

from consensus_opt import auto, dppf, quantized_gradients
from consensus_opt.engines.deepspeed.checkpoints.identical_files import link_to_worker_0
from consensus_opt.prefix.deepspeed.memory import Memory, TrainingState, choose

NAME = "mp_rank_00_model_states.pt"


def billion_weights(stage: int, **zero: Any) -> TrainingState:
    model = nn.Linear(10**5, 10**4, bias=False, device="meta")
    config = {"bf16": {"enabled": True}, "optimizer": {"type": "AdamW"}}
    return TrainingState.of(model, None, config | {"zero_optimization": {"stage": stage, **zero}})


@pytest.mark.parametrize(("stage", "size"), [(1, 4 + 12 / 8), (2, 2 + 14 / 8), (3, 16 / 8)])
def test_the_state_follows_the_formulas_of_zero(stage: int, size: float) -> None:
    assert billion_weights(stage).per_rank(8, 0, has_gpu=True) == (size * 1e9, 0)


@pytest.mark.parametrize(
    ("method", "gpu", "size"),
    [(quantized_gradients(), 23e9, 1), (auto(), 23e9, 2), (dppf(), 25e9, 1), (dppf(), 23e9, 2)],
)
def test_the_methods_buffers_count(method: Any, gpu: float, size: int) -> None:
    assert choose(billion_weights(3), Memory(gpu, 0), method, 8, 1, is_given=False).size == size


def test_below_stage_3_each_rank_has_the_whole_common_model() -> None:
    _, note = choose(billion_weights(2), Memory(80e9, 0), dppf(), 8, 2, is_given=True)
    assert "from about 3.75 GB to 15 GB per GPU" in note


def test_workers_grow_by_whole_nodes() -> None:
    assert choose(billion_weights(3), Memory(4e9, 0), dppf(), 24, 4, is_given=False).size == 8


def test_only_a_given_size_is_taken_although_nothing_fits() -> None:
    job = billion_weights(3), Memory(3e9, 0), dppf(), 8, 1
    with pytest.raises(ValueError, match="would need 6 GB per GPU"):
        choose(*job, is_given=False)
    size, note = choose(*job, is_given=True)
    assert size == 1
    assert "from about 2 GB to 24 GB per GPU" in note
    assert "too little" in note


def test_an_offloaded_optimizer_has_to_fit_main_memory() -> None:
    state = billion_weights(2, offload_optimizer={"device": "cpu"})
    for host, size in (21e9, 1), (11e9, 2):
        assert choose(state, Memory(7e9, host), dppf(), 8, 1, is_given=False).size == size


def saved_by_two(folder: Path, other: float) -> Path:
    """Save as if each worker's tensor were on its own GPU, and return worker 1's file."""
    (folder / "replica_1").mkdir()
    for gpu, place, value in (0, folder, 1.0), (10, folder / "replica_1", other):
        with patch("torch.serialization.location_tag", return_value=f"cuda:{gpu}"):
            torch.save({"buffer": torch.tensor(value)}, place / NAME)
    return place / NAME


@pytest.mark.parametrize("other", [1.0, 2.0])
def test_files_from_simulated_gpus_are_linked_if_equal(tmp_path: Path, other: float) -> None:
    file = saved_by_two(tmp_path, other)
    assert b"cuda:10" in file.read_bytes()
    link_to_worker_0(tmp_path, 1)
    assert file.samefile(tmp_path / NAME) == (other == 1.0)


def test_a_file_system_without_hard_links_keeps_the_copy(tmp_path: Path) -> None:
    file = saved_by_two(tmp_path, 1.0)
    with patch("os.link", side_effect=PermissionError):
        link_to_worker_0(tmp_path, 1)
    assert list(file.parent.iterdir()) == [file]
    assert torch.load(file, map_location="cpu")["buffer"] == 1
