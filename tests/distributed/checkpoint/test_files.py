"""A save keeps what ``torch.save`` keeps, on any mount, and a load names a damaged file."""

import os
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from consensus_opt import checkpoint
from consensus_opt.checkpoint import drafts, files
from tests.distributed.checkpoint.test_saves_over_others import holding, loaded
from tests.support.disks import DAMAGES, MOUNTS, before_each_change, hidden_in, killed_copies, mount

on_each_mount = pytest.mark.parametrize("refused", MOUNTS.values(), ids=MOUNTS)


def access(path: Path) -> tuple[int, int]:
    return stat.S_IMODE(path.stat().st_mode), path.stat().st_gid


def restrict(path: Path, mode: int) -> tuple[int, int]:
    """Give a path this mode, and another group if the user may."""
    groups = [54321] if os.geteuid() == 0 else os.getgroups()
    os.chown(path, -1, max(groups, default=-1))
    path.chmod(mode)
    return access(path)


def value_in(file: Path) -> float:
    return checkpoint.read(file)["weight"][0, 0].item()


def save_mean(file: Path, value: float) -> None:
    model, optimizer = holding(value)
    checkpoint.save_mean(file, model, optimizer)


@on_each_mount
def test_a_file_keeps_its_mode_group_and_link_and_its_draft_is_no_more_open(
    tmp_path: Path, refused: tuple[str, ...]
) -> None:
    real, link = tmp_path / "real.pt", tmp_path / "best.pt"
    link.symlink_to(real.name)
    torch.save({}, tmp_path / "plain.pt")
    with mount(refused):
        save_mean(link, 1)
    assert access(real) == access(tmp_path / "plain.pt")
    wanted = restrict(real, 0o640)
    with mount(refused), files.replacing(link) as draft:
        for each in hidden_in(tmp_path):
            assert access(each) == wanted or access(each)[0] == 0o600
        torch.save(holding(2)[0].state_dict(), draft)
    assert (link.is_symlink(), access(real), value_in(real)) == (True, wanted, 2)
    assert not hidden_in(tmp_path)


@on_each_mount
def test_a_folder_and_its_files_keep_their_modes_groups_and_links(
    tmp_path: Path, refused: tuple[str, ...]
) -> None:
    with mount(refused):
        state = checkpoint.save(tmp_path / "run", *holding(1))
    for path in state / "mean.pt", state:
        path.symlink_to(path.rename(tmp_path / path.name))
    modes = {state: 0o2750, state / "mean.pt": 0o640, state / "worker-0-of-1.pt": 0o600}
    wanted = {path: restrict(path, mode) for path, mode in modes.items()}
    seen = []
    with mount(refused):
        checkpoint.save(
            state.parent,
            *holding(2),
            evaluate=lambda: seen.extend(access(each)[0] for each in tmp_path.glob(".*")),
        )
    assert len(seen) == 2, "the draft and its lock"
    assert not any(mode & 0o077 for mode in seen)
    assert {path: access(path) for path in modes} == wanted
    assert state.is_symlink()
    assert loaded(state) == value_in(tmp_path / "mean.pt") == 2
    assert not hidden_in(tmp_path)


def test_a_device_is_written_and_not_replaced(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        with files.replacing(pipe) as file:
            file.write(b"sent")
        assert reader.read() == b"sent"
    assert pipe.is_fifo()


@on_each_mount
def test_a_kill_leaves_a_whole_file_and_any_next_save_clears_the_rest(
    tmp_path: Path, refused: tuple[str, ...]
) -> None:
    save_mean(tmp_path / "run/best.pt", 1)
    with mount(refused), before_each_change(tmp_path / "run", tmp_path / "killed"):
        save_mean(tmp_path / "run/best.pt", 2)
    killed = killed_copies(tmp_path / "killed")
    values = [value_in(each / "best.pt") for each in killed]
    assert values == sorted(values)
    assert set(values) == {1, 2}
    for folder, value in zip(killed, values, strict=True):
        with mount(refused):
            save_mean(folder / "other.pt", 3)
        assert torch.load(folder / "best.pt")["weight"][0, 0] == value
        assert not hidden_in(folder)


@on_each_mount
@pytest.mark.parametrize("next_step", [0, 1])
def test_a_kill_leaves_a_whole_checkpoint_and_any_next_save_clears_the_rest(
    tmp_path: Path, refused: tuple[str, ...], next_step: int
) -> None:
    state = checkpoint.save(tmp_path / "run", *holding(1))
    (state / "notes.txt").write_text("the user's")
    with mount(refused), before_each_change(tmp_path / "run", tmp_path / "killed"):
        checkpoint.save(tmp_path / "run", *holding(2))
    killed = killed_copies(tmp_path / "killed")
    values = list(map(loaded, killed))
    assert values == sorted(values)
    assert set(values) == {1, 2}
    model, optimizer = holding(3)
    for _ in range(next_step):
        optimizer.step()
    for folder, value in zip(killed, values, strict=True):
        with mount(refused):
            checkpoint.save(folder, model, optimizer)
        assert not hidden_in(folder)
        assert loaded(folder / state.name) == (value if next_step else 3)
        assert (folder / state.name / "notes.txt").read_text() == "the user's"


def test_the_next_step_clears_the_drafts_of_files_in_a_new_checkpoint(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    model, optimizer = holding(1)
    with before_each_change(tmp_path / "run", tmp_path / "killed"):
        checkpoint.save(tmp_path / "run", model, optimizer)
    optimizer.step()
    assert list(tmp_path.glob("killed/*/step-*/.worker-*.draft"))
    for folder in killed_copies(tmp_path / "killed"):
        checkpoint.save(folder, model, optimizer)
        assert not hidden_in(folder)


def test_a_file_that_was_saved_after_the_kill_is_not_replaced_by_the_draft(tmp_path: Path) -> None:
    save_mean(tmp_path / "run/best.pt", 1)
    with mount(MOUNTS["no renames"]), before_each_change(tmp_path / "run", tmp_path / "killed"):
        save_mean(tmp_path / "run/best.pt", 2)
    for folder in killed_copies(tmp_path / "killed"):
        torch.save({"weight": torch.full((1, 1), 3)}, folder / "best.pt")
        save_mean(folder / "other.pt", 4)
        assert value_in(folder / "best.pt") == 3


NAMES = {
    "the longest": "x" * 252 + ".pt",
    "of several bytes": "ü" * 127,
    "no text": os.fsdecode(b"\xff" * 255),
    "two lines": "best\n[1].pt",
}


@pytest.mark.parametrize("name", NAMES.values(), ids=NAMES)
def test_any_name_of_a_file_is_saved_whole_and_its_drafts_are_cleared(
    tmp_path: Path, name: str
) -> None:
    twin = name[:-1] + "2"  # its hidden files would be the same if names were only cut
    save_mean(tmp_path / "run" / name, 1)
    with mount(MOUNTS["no renames"]), before_each_change(tmp_path / "run", tmp_path / "killed"):
        save_mean(tmp_path / "run" / name, 2)
    values = []
    for folder in killed_copies(tmp_path / "killed"):
        values.append(value_in(folder / name))
        save_mean(folder / twin, 3)
        assert (value_in(folder / name), value_in(folder / twin)) == (values[-1], 3)
        assert not hidden_in(folder)
    assert values == sorted(values)
    assert set(values) == {1, 2}


def test_the_longest_path_is_saved_and_a_longer_name_is_refused(tmp_path: Path) -> None:
    folder = tmp_path
    while (room := os.pathconf(tmp_path, "PC_PATH_MAX") - len(str(folder)) - 2) > 200:
        folder /= "x" * 100
    save_mean(folder / ("x" * room), 1)
    assert value_in(folder / ("x" * room)) == 1
    with pytest.raises(RuntimeError, match="File name too long"):
        save_mean(tmp_path / ("x" * 256), 1)
    assert not hidden_in(tmp_path)


def test_the_drafts_of_running_saves_stay(tmp_path: Path) -> None:
    def others() -> None:
        checkpoint.save(tmp_path, *holding(2))
        with files.replacing(tmp_path / "best.pt") as draft:
            save_mean(tmp_path / "best.pt", 3)
            torch.save(holding(4)[0].state_dict(), draft)

    checkpoint.save(tmp_path, *holding(1))
    checkpoint.save(tmp_path, *holding(5), evaluate=others)
    assert (loaded(tmp_path), value_in(tmp_path / "best.pt")) == (5, 4)
    assert not hidden_in(tmp_path)


@pytest.mark.parametrize(("name", "days"), [("best.pt", 0), ("other.pt", 2)])
def test_a_draft_of_another_host_stays_until_it_is_old_or_its_file_is_saved(
    tmp_path: Path, name: str, days: int
) -> None:
    """A lock may be invisible on other hosts, so it cannot tell whether that save has ended."""
    draft = drafts.Draft(tmp_path, "best.pt", 7)
    with patch("socket.gethostname", lambda: "elsewhere"), draft.locked() as lock:
        content = lock.read_bytes()
    lock.write_bytes(content)
    draft.path.touch()
    save_mean(tmp_path / "other.pt", 1)
    assert draft.path.exists()
    os.utime(lock, (0, time.time() - days * 24 * 3600))
    save_mean(tmp_path / name, 1)
    assert not hidden_in(tmp_path)


def test_a_checkpoint_that_release_0_7_was_killed_in_replacing_loads(tmp_path: Path) -> None:
    state = checkpoint.save(tmp_path, *holding(1))
    state.rename(tmp_path / f".{state.name}.old")
    (tmp_path / f".{state.name}.ready").mkdir()
    assert loaded(tmp_path) == 1
    checkpoint.save(tmp_path, *holding(2))
    assert (loaded(tmp_path), hidden_in(tmp_path)) == (2, [])


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
@pytest.mark.parametrize("name", ["worker-0-of-1.pt", "mean.pt", "complete.pt"])
def test_a_damaged_file_is_named(tmp_path: Path, name: str, damage: Callable[[Path], Any]) -> None:
    model, optimizer = holding(1)
    model.weight.requires_grad_(False)  # only mean.pt holds it
    state = checkpoint.save(tmp_path, model, optimizer, extra=torch.ones(9000))
    damage(state / name)
    for load in loaded, checkpoint.members:
        with pytest.raises(RuntimeError, match=f"{state / name} is damaged"):
            load(tmp_path)


def test_files_without_checksums_load(tmp_path: Path) -> None:
    torch.serialization.set_crc32_options(False)
    try:
        checkpoint.save(tmp_path, *holding(1))
    finally:
        torch.serialization.set_crc32_options(True)
    assert loaded(tmp_path) == 1
