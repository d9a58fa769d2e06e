"""The folders that release 0.7.0 and earlier ones left if they were killed while they saved.

They wrote ``.NAME.draft``, renamed it to ``.NAME.ready``, renamed ``NAME`` to ``.NAME.old``, and
then gave the new folder its name. Under FSDP2 each replica did that, after replica 0.
"""

import shutil
from pathlib import Path

REPLICA_FOLDERS = r"\.replica_\d+\.(draft|ready|old)"
"""Matches these folders in a checkpoint of FSDP2."""


def current(folder: Path) -> Path:
    """Return where a folder's checkpoint is, if the kill came between the last two renames."""
    is_moved = not folder.exists() and _hidden(folder, "ready").exists()
    return _hidden(folder, "old") if is_moved else folder


def complete_drafts(replica: Path) -> list[Path]:
    """Return the drafts that may hold a replica's part of the save that replica 0 has completed."""
    drafts = (_hidden(replica, kind) for kind in ("ready", "draft"))
    return [each for each in drafts if (each / ".metadata").exists()]


def clear(folder: Path) -> None:
    """Give a checkpoint its name back, and remove its drafts."""
    if (found := current(folder)) != folder:
        found.rename(folder.resolve())
    for kind in "draft", "ready":
        shutil.rmtree(_hidden(folder, kind), ignore_errors=True)


def _hidden(folder: Path, kind: str) -> Path:
    folder = folder.resolve()
    return folder.parent / f".{folder.name}.{kind}"
