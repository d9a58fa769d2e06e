"""The folders of DeepSpeed's checkpoints, without an engine."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import partial
from itertools import count, product
from pathlib import Path
from typing import Any

import pytest

from consensus_opt.integrations.deepspeed._checkpoints import layout
from consensus_opt.integrations.deepspeed._checkpoints.legacy_links import link_worker, prune

MODEL = "mp_rank_00_model_states.pt"


def save(folder: Path, workers: int, text: str) -> None:
    layout.write_text(folder / layout.COUNT, str(workers))
    for worker in range(workers):
        layout.write_text(layout.worker_folder(folder, worker) / MODEL, text)


@pytest.mark.parametrize("renames", range(4))
def test_a_tag_is_replaced_as_a_whole_wherever_the_job_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int
) -> None:
    folder, rename, calls = tmp_path / "last", Path.rename, count()
    save(folder, 3, "old")
    for name in (own := ("notes.txt", "ema_model_states.pt", "replica_1/rng.pt")):
        (folder / name).write_text("the user's")
    save(layout.draft(folder), 2, "new")

    def interrupted(source: Path, target: Path) -> Path:
        if next(calls) == renames:
            raise KeyboardInterrupt
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        layout.replace_by_draft(folder)
    found = [(each / MODEL).read_text() for each in layout.worker_folders(tmp_path, "last")]
    assert found == (["old"] * 3 if renames < 3 else ["new"] * 2)
    layout.clean(folder)
    assert list(tmp_path.iterdir()) == [folder]
    assert [(folder / name).read_text() for name in own] == ["the user's"] * 3


@pytest.mark.parametrize("listings", range(2))
@pytest.mark.parametrize("is_left_over", [False, True], ids=["a draft", "an interrupted save"])
def test_another_node_on_the_same_disk_may_finish_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, listings: int, is_left_over: bool
) -> None:
    folder, calls = tmp_path / "last", count()
    new, old = (
        (folder, layout.draft(folder, "old")) if is_left_over else (layout.draft(folder), folder)
    )
    save(old, 2, "old")
    save(new, 2, "new")
    (old / ".notes").write_text("the user's")

    def finish() -> None:
        layout.add_prefixes(new)
        layout.clean(folder) if is_left_over else layout.replace_by_draft(folder)

    def overtaken(function: Callable[..., Any], *arguments: Any) -> Any:
        if next(calls) == listings + 2 * is_left_over:
            finish()
        return function(*arguments)

    for name in "listdir", "scandir":
        monkeypatch.setattr(os, name, partial(overtaken, getattr(os, name)))
    finish()
    assert list(tmp_path.iterdir()) == [folder]
    files = folder / ".notes", folder / MODEL, folder / "replica_1" / f"{layout.PREFIX}{MODEL}"
    assert [each.read_text() for each in files] == ["the user's", "new", "new"]


def test_the_latest_tag_is_found_through_all_layouts_that_a_run_has_had(tmp_path: Path) -> None:
    layout.write_text(tmp_path / "latest", "plain")
    assert layout.latest(tmp_path) == "plain"
    layout.write_text(tmp_path / "replica_0" / "latest", "first release")
    for seconds, expected in ((0, "first release"), (2**32, "plain")):
        os.utime(tmp_path / "latest", (seconds, seconds))
        with pytest.warns(match="modified last"):
            assert layout.latest(tmp_path) == expected
    save(tmp_path / "now", 2, "")
    layout.write_text(tmp_path / "latest", "now")
    assert layout.latest(tmp_path) == "now"


def test_of_one_tag_in_two_layouts_the_later_is_loaded(tmp_path: Path) -> None:
    folders = [tmp_path / "last", tmp_path / "replica_0" / "last"]
    for earlier, later in (folders, folders[::-1]):
        for folder in folders:
            layout.write_text(folder / MODEL, "")
        os.utime(earlier / MODEL, (0, 0))
        with pytest.warns(match="modified last"):
            assert layout.worker_folders(tmp_path, "last") == [later]


def save_linked(root: Path, tag: str) -> None:
    for worker in range(2):
        prune(root, worker, tag)
    save(root / tag, 2, tag)
    layout.add_prefixes(root / tag)
    for worker in range(2):
        link_worker(root, tag, worker, 2)


@pytest.mark.parametrize("removed", ["replica_*/old", "old"])
def test_a_tag_that_is_removed_by_either_path_frees_its_space(tmp_path: Path, removed: str) -> None:
    save_linked(tmp_path, "old")
    for folder in list(tmp_path.glob(removed)):
        shutil.rmtree(folder)
    save_linked(tmp_path, "new")
    assert not list(tmp_path.rglob("old"))
    assert (tmp_path / "replica_1" / "new" / MODEL).read_text() == "new"


def test_renamed_folders_and_files_of_others_outlive_their_tag(tmp_path: Path) -> None:
    save_linked(tmp_path, "old")
    for folder in list(tmp_path.glob("replica_*/old")):
        folder.rename(folder.with_name("best"))
    for name in (others := (MODEL, "replica_1/notes.txt")):
        layout.write_text(tmp_path / "old" / name, "not ours")
    save_linked(tmp_path, "new")
    assert all((tmp_path / "old" / name).exists() for name in others)
    assert [(f / MODEL).read_text() for f in layout.worker_folders(tmp_path, "best")] == ["old"] * 2


def test_tags_outlive_the_removal_of_all_links(tmp_path: Path) -> None:
    save_linked(tmp_path, "old")
    shutil.rmtree(tmp_path / "replica_0")
    save_linked(tmp_path, "new")
    assert (tmp_path / "old" / MODEL).exists()


def stored(root: Path) -> list[str]:
    """The tag of each model that takes space on the disk."""
    files = (each for each in root.rglob(f"*{MODEL}") if not each.is_symlink())
    return sorted({each.stat().st_ino: each.read_text() for each in files}.values())


@pytest.mark.parametrize("kept", [1, 2])
def test_a_script_that_deletes_old_tags_frees_their_space_at_once(
    tmp_path: Path, kept: int
) -> None:
    root, tags = tmp_path / "run", "abcdef"
    for number, tag in enumerate(tags):
        save_linked(root, tag)
        if number >= kept:
            shutil.rmtree(root / tags[number - kept])
        if number > kept:  # the first deletion is finished by the next save
            assert stored(root) == sorted(2 * tags[number - kept + 1 : number + 1])
    root = root.rename(tmp_path / "moved")
    for tag, worker in product(tags[-kept:], range(2)):
        assert (root / f"replica_{worker}" / tag / MODEL).read_text() == tag


def test_old_folders_of_workers_can_be_archived(tmp_path: Path) -> None:
    root = tmp_path / "run"
    for number in range(5):
        save_linked(root, str(number))
        for worker in range(2) if number >= 2 else ():
            shutil.move(
                root / f"replica_{worker}/{number - 2}", tmp_path / f"{number - 2}.{worker}"
            )
    assert stored(root) == [*"223344"]
    assert [each.read_text() for each in sorted(tmp_path.glob(f"*/{MODEL}"))] == [*"001122"]


def test_removing_symbolic_links_keeps_the_files(tmp_path: Path) -> None:
    for tag in "ab":
        save_linked(tmp_path, tag)
    shutil.rmtree(tmp_path / "a")
    save_linked(tmp_path, "c")
    for folder in list(tmp_path.glob("replica_*/b")):
        folder.rename(folder.with_name("best"))
    save_linked(tmp_path, "d")
    assert [(f / MODEL).read_text() for f in layout.worker_folders(tmp_path, "best")] == ["b"] * 2
