"""The folders of a DeepSpeed checkpoint of several workers. Nothing here sends a message.

::

    DIR/latest            the tag, written when all workers have saved
    DIR/TAG/              worker 0, where DeepSpeed and its tools look for the model
    DIR/TAG/replica_M/    each other worker, with the same file names
    DIR/TAG/replicas      their number

Release 0.1.0 wrote ``DIR/replica_M/TAG``. Those checkpoints load, and links keep those paths valid.
One rank of each machine runs the functions that write, so several may run at once on a shared disk.
"""

from __future__ import annotations

import os
import re
import shutil
import uuid
from contextlib import suppress
from pathlib import Path

COUNT = "replicas"
_SAVED = re.compile(
    r".*mp_rank_\d+_(model|optim)_states\.pt|consensus_rank_\d+\.pt|replica(s|_\d+)|workers"
)


def worker_folder(folder: Path, worker: int) -> Path:
    """Return the folder of a worker inside the folder of a tag."""
    return folder / f"replica_{worker}" if worker else folder


def state_file(folder: Path, rank: int) -> Path:
    """Return the file with the state of consensus of one rank of a worker."""
    return folder / f"consensus_rank_{rank}.pt"


def latest(root: Path, worker: int = 0) -> str | None:
    """Return the tag of the last complete checkpoint; None if there is none."""
    tag = _read(root / "latest")
    if tag is not None and (root / tag / COUNT).is_file():
        return tag
    # Release 0.1.0 did not update a DIR/latest that DeepSpeed alone had written before.
    for folder in (root / "replica_0", root / f"replica_{worker}"):
        earlier = _read(folder / "latest")
        if earlier is not None and not (folder / earlier).is_symlink():
            return earlier
    return tag


def worker_folders(root: Path, tag: str) -> list[Path]:
    """Return the folder of each worker that saved; one folder if DeepSpeed alone did.

    Where machines have disks of their own, only some of the folders are on this one.
    """
    recover(root / tag)
    count = _read(root / tag / COUNT)
    if count is not None and not (root.name == "replica_0" and (root / tag).is_symlink()):
        return [worker_folder(root / tag, m) for m in range(int(count))]
    names = (each.name[8:] for each in root.glob("replica_*") if (each / tag).is_dir())
    found = max((int(name) + 1 for name in names if name.isdecimal()), default=0)
    saved = int(_read(root / "replica_0" / tag / "workers") or found)
    return [root / f"replica_{m}" / tag for m in range(saved)] or [root / tag]


def check_present(folder: Path) -> None:
    """Raise ``FileNotFoundError`` if a worker's folder holds no model."""
    if not any(folder.glob("*_model_states.pt")):
        raise FileNotFoundError(
            f"{folder} should hold a worker's model and does not: the save was interrupted, or the "
            "files are on another machine's disk; copy the whole folder of the tag here, or pass "
            "an earlier tag"
        )


def holds_checkpoint(folder: Path) -> bool:
    """Return whether saving into this folder would overwrite a checkpoint."""
    return any(_SAVED.fullmatch(each.name) for each in folder.glob("*"))


def draft(folder: Path, kind: str = "draft") -> Path:
    """Return the hidden folder that takes a checkpoint before it replaces the one in ``folder``."""
    folder = folder.resolve()
    return folder.with_name(f".{folder.name}.{kind}")


def replace_by_draft(folder: Path) -> None:
    """Put the complete draft in the place of the folder, and keep the user's own files in it."""
    folder, ready, old = folder.resolve(), draft(folder, "ready"), draft(folder, "old")
    try:
        draft(folder).rename(ready)
    except FileNotFoundError:  # another machine with the same disk does it
        return
    folder.mkdir(exist_ok=True)
    folder.rename(old)
    ready.rename(folder)
    clean(folder)


def recover(folder: Path) -> None:
    """Bring back the earlier checkpoint if a job was killed between the two renames above."""
    if not folder.exists() and draft(folder, "ready").exists():
        with suppress(FileNotFoundError):
            draft(folder, "old").rename(folder.resolve())


def clean(folder: Path) -> None:
    """Remove the hidden folders of a save, also of one that was interrupted."""
    recover(folder)
    old = draft(folder, "old")
    for each in [*old.glob("*"), *old.glob("replica_*/*")]:
        kept = folder / each.relative_to(old)
        if not _SAVED.fullmatch(each.name) and not kept.exists():
            with suppress(FileNotFoundError):
                kept.parent.mkdir(exist_ok=True)
                each.rename(kept)
    for kind in ("draft", "ready", "old"):
        shutil.rmtree(draft(folder, kind), ignore_errors=True)


def link_worker(root: Path, tag: str, worker: int, is_latest: bool) -> None:
    """Make ``DIR/replica_M`` a DeepSpeed checkpoint of one worker, without a second copy."""
    view, target = root / f"replica_{worker}", worker_folder(root / tag, worker)
    link = view / tag
    link.parent.mkdir(parents=True, exist_ok=True)
    for each in list(view.iterdir()):
        if each.is_symlink() and not each.exists():  # its tag was deleted
            each.unlink()
    if link.is_dir() and not link.is_symlink():  # release 0.1.0 saved under the same tag
        for each in list(link.iterdir()):
            if not _SAVED.fullmatch(each.name):
                shutil.move(each, target / each.name)
        shutil.rmtree(link)
    with suppress(OSError):  # it is there, or the file system has no links
        link.symlink_to(os.path.relpath(target, link.parent))
    for script in root.glob("zero_to_*.py") if worker == 0 else ():
        shutil.copy(script, view)
    if is_latest:
        write_text(view / "latest", tag if link.exists() else os.path.relpath(target, view))


def write_text(file: Path, text: str) -> None:
    """Write a small file completely or not at all."""
    file.parent.mkdir(parents=True, exist_ok=True)
    partial = file.with_name(f".{file.name}.{uuid.uuid4().hex}")
    partial.write_text(text)
    partial.replace(file)


def _read(file: Path) -> str | None:
    return file.read_text().strip() if file.is_file() else None
