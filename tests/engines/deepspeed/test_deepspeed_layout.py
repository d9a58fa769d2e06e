"""The folders of DeepSpeed's checkpoints, without an engine."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from consensus_opt.integrations import deepspeed_layout as layout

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


def test_the_latest_tag_is_found_through_all_layouts_that_a_run_has_had(tmp_path: Path) -> None:
    layout.write_text(tmp_path / "latest", "plain")
    assert layout.latest(tmp_path) == "plain"
    layout.write_text(tmp_path / "replica_0" / "latest", "first release")
    assert layout.latest(tmp_path) == "first release"
    save(tmp_path / "now", 2, "")
    layout.write_text(tmp_path / "latest", "now")
    assert layout.latest(tmp_path) == "now"
