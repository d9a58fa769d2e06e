"""The folders of DeepSpeed's checkpoints, without an engine."""

import os
from pathlib import Path

import pytest

from consensus_opt.checkpoint import folders
from consensus_opt.engines.deepspeed.checkpoints import layout
from consensus_opt.migrations import deepspeed_folders
from consensus_opt.transports import SoloTransport
from tests.support.disks import MOUNTS, before_each_change, hidden_in, killed_copies, mount

MODEL = "mp_rank_00_model_states.pt"


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def save(root: Path, tag: str, workers: int, text: str) -> None:
    ranks = folders.ranks_of(SoloTransport())
    with folders.saving(root / tag, layout.SAVED, ranks, drafts_inside=not tag) as saving:
        write(saving.target / layout.COUNT, str(workers))
        for worker in range(workers):
            write(layout.worker_folder(saving.target, worker) / MODEL, text)


def models(root: Path, tag: str) -> list[str]:
    return [(each / MODEL).read_text() for each in layout.worker_folders(root, tag)]


@pytest.mark.parametrize("kind", ["ordinary", "a bucket"])
@pytest.mark.parametrize("tag", ["last", ""])
def test_a_tag_is_replaced_as_a_whole_wherever_the_job_ends(
    tmp_path: Path, tag: str, kind: str
) -> None:
    root = tmp_path / "run"
    save(root, tag, 3, "old")
    for name in (own := ("notes.txt", "ema_model_states.pt", "replica_1/rng.pt")):
        (root / tag / name).write_text("the user's")
    with mount(MOUNTS[kind]), before_each_change(root, tmp_path / "killed"):
        save(root, tag, 2, "new")
    assert not (root / tag / "replica_2").exists()
    for killed in killed_copies(tmp_path / "killed"):
        found = models(killed, tag)
        assert found in (["old"] * 3, ["new"] * 2)
        visible = {each.read_text() for each in (killed / tag).glob(f"[!.]*/{MODEL}")}
        assert not {"old", "new"} <= visible
        save(killed, "next", 1, "")
        assert (models(killed, tag), hidden_in(killed)) == (found, [])
        assert [(killed / tag / name).read_text() for name in own] == ["the user's"] * 3


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"\0\0", b"la"])
def test_a_damaged_tag_or_count_is_named(tmp_path: Path, content: bytes) -> None:
    for name in "latest", f"last/{layout.COUNT}":
        save(tmp_path, "last", 2, "")
        write(tmp_path / "latest", "last")
        (tmp_path / name).write_bytes(content)
        with pytest.raises(RuntimeError, match=f"{name} is damaged"):
            layout.worker_folders(tmp_path, str(layout.latest(tmp_path)))


def test_the_latest_tag_is_found_through_all_layouts_that_a_run_has_had(tmp_path: Path) -> None:
    for folder in "plain", "replica_0/first release":
        (tmp_path / folder).mkdir(parents=True)
    write(tmp_path / "latest", "plain")
    assert layout.latest(tmp_path) == "plain"
    write(tmp_path / "replica_0" / "latest", "first release")
    for seconds, expected in ((0, "first release"), (2**32, "plain")):
        os.utime(tmp_path / "latest", (seconds, seconds))
        with pytest.warns(match="modified last"):
            assert layout.latest(tmp_path) == expected
    save(tmp_path, "now", 2, "")
    write(tmp_path / "latest", "now")
    assert layout.latest(tmp_path) == "now"


def test_of_one_tag_in_two_layouts_the_later_is_loaded(tmp_path: Path) -> None:
    folders = [tmp_path / "last", tmp_path / "replica_0" / "last"]
    for earlier, later in (folders, folders[::-1]):
        for folder in folders:
            write(folder / MODEL, "")
        os.utime(earlier / MODEL, (0, 0))
        with pytest.warns(match="modified last"):
            assert layout.worker_folders(tmp_path, "last") == [later]


@pytest.mark.parametrize("kind", ["ordinary", "no renames", "no links"])
def test_a_tag_with_the_links_of_release_0_7_is_replaced_and_other_links_stay(
    tmp_path: Path, kind: str
) -> None:
    for tag in "best", "last":
        save(tmp_path, tag, 2, "old")
        for worker, source in enumerate(layout.worker_folders(tmp_path, tag)):
            write(tmp_path / f".replica_{worker}.json", "{}")
            write(tmp_path / f"replica_{worker}" / "latest", tag)
            (tmp_path / f"replica_{worker}" / tag).mkdir()
            os.link(source / MODEL, tmp_path / f"replica_{worker}" / tag / MODEL)
    assert layout.latest(tmp_path) == "last"
    with mount(MOUNTS[kind]):
        save(tmp_path, "last", 2, "new")
    for tag in "last", "", "../last", str(tmp_path / "last"):
        deepspeed_folders.remove_links(tmp_path, tag, True, layout.saved_files)
    assert models(tmp_path, "last") == ["new"] * 2
    assert [each.name for each in tmp_path.glob("replica_*/*")] == ["best"] * 2
    (tmp_path / "best").rename(tmp_path / "gone")
    assert models(tmp_path, "best") == ["old"] * 2
