"""Which files in the folder of a tag belong to its latest save, without an engine."""

from pathlib import Path

import pytest
import torch

from consensus_opt.checkpoint.marks import NO_MARK, marked
from consensus_opt.engines.deepspeed.checkpoints import checksums, layout, saves

MODEL = "mp_rank_00_model_states.pt"
SHARD = "zero_pp_rank_{}_mp_rank_00_optim_states.pt"


def save(folder: Path, mark: int, step: int, shards: int = 2, clock: int | None = None) -> None:
    """Write a worker's files; without a clock, only those of plain DeepSpeed."""
    files = {MODEL: {"global_steps": step, "dp_world_size": shards, "param_shapes": []}}
    files |= {SHARD.format(rank): {} for rank in range(shards)}
    if clock is not None:
        files["consensus_rank_0.pt"] = {"consensus": {"clock": clock}}
    folder.mkdir(exist_ok=True)
    for name, state in files.items():
        torch.save(marked(state, mark) if mark else state, folder / name)


def saved_by_three(folder: Path, mark: int, steps: tuple[int, ...] = (4, 4, 4)) -> list[Path]:
    folders = [layout.worker_folder(folder, worker) for worker in range(3)]
    for each, step in zip(folders, steps, strict=True):
        save(each, mark, step, clock=4)
    return folders


def loaded(folders: list[Path]) -> list[Path | None]:
    found = (saves.of_worker(folders, worker) for worker in range(len(folders)))
    return [each and each.folder for each in found]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("mark", [7, NO_MARK])
@pytest.mark.parametrize("steps", [(4, 4, 4), (4, 2, 2), (2, 4, 4)], ids=str)
def test_each_worker_loads_its_own_files_also_after_uneven_data(
    tmp_path: Path, mark: int, steps: tuple[int, ...]
) -> None:
    folders = saved_by_three(tmp_path, mark, steps)
    assert loaded(folders) == folders == [each.folder for each in saves.of_all_workers(folders)]


@pytest.mark.parametrize(("mark", "step", "shards"), [(7, 4, 2), (NO_MARK, 9, 2), (NO_MARK, 4, 1)])
def test_after_a_plain_save_all_load_worker_0_without_its_earlier_files(
    tmp_path: Path, mark: int, step: int, shards: int
) -> None:
    folders = saved_by_three(tmp_path, mark)
    save(tmp_path, NO_MARK, step, shards)
    with pytest.warns(match="replica_[12] are of another save"):
        assert loaded(folders) == [tmp_path] * 3
    with pytest.warns(match="replica_1, .*replica_2 are of another save"):
        (only,) = saves.of_all_workers(folders)
    earlier = {"consensus_rank_0.pt", *map(SHARD.format, range(shards, 2))}
    assert {each.name for each in only.unused} == earlier


def test_a_shard_of_another_save_drops_its_worker_and_in_worker_0_the_tag(tmp_path: Path) -> None:
    folders = saved_by_three(tmp_path, 7)
    torch.save(marked({}, 8), folders[1] / SHARD.format(1))
    with pytest.warns(match="replica_1 are of another save"):
        assert loaded(folders) == [folders[0], folders[0], folders[2]]
    torch.save({}, folders[0] / SHARD.format(1))
    for worker in range(3):
        with pytest.raises(RuntimeError, match=f"{SHARD.format(1)} is of another save"):
            saves.of_worker(folders, worker)
    assert saves.of_worker(folders, 0, reads_shards=False) is not None


def test_a_checksum_follows_the_values_and_their_order_and_not_their_shards() -> None:
    values = torch.randn(100, generator=torch.Generator().manual_seed(0))
    whole = checksums.checksum(values)
    for cut in 0, 37, 100:
        first, second = map(checksums.checksum, (values[:cut], values[cut:]))
        assert first.followed_by(second) == whole
    for other in values.roll(1), -values, values.bfloat16(), torch.cat([values, torch.zeros(1)]):
        assert checksums.checksum(other) != whole
