"""Replaces the folder of a checkpoint so that a kill or a full disk leaves one whole checkpoint.

::

    .NAME.draft    the new checkpoint, while it is written
    .NAME.ready    the same, once it is complete
    .NAME.old      the earlier checkpoint, until the new one has its name

Nothing here sends a message. Several ranks may run the same function at once on a shared disk.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from consensus_opt.errors import PeerError


def draft(folder: Path, kind: str = "draft") -> Path:
    """Return the hidden folder that takes a checkpoint before it replaces the one in ``folder``."""
    folder = folder.resolve()
    return folder.with_name(f".{folder.name}.{kind}")


def current(folder: Path) -> Path:
    """Return where a folder's checkpoint is, also after a kill in the middle of its replacement."""
    is_moved = not folder.exists() and draft(folder, "ready").exists()
    return draft(folder, "old") if is_moved else folder


def recover(folder: Path) -> None:
    """Give the checkpoint that :func:`current` finds its name back."""
    found = current(folder)
    if found != folder:
        with suppress(FileNotFoundError):
            found.rename(folder.resolve())


@contextmanager
def discarding(folder: Path) -> Iterator[None]:
    """Remove the folder's draft if the block fails on all ranks: it may have filled the disk."""
    try:
        yield
    except PeerError:  # the ranks that this one has lost may go on with the draft
        raise
    except Exception:
        shutil.rmtree(draft(folder), ignore_errors=True)
        raise


def entries(folder: Path) -> list[Path]:
    """Return what a folder holds. ``glob`` would raise if another node moves it meanwhile."""
    try:
        return list(folder.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []


@dataclass(frozen=True)
class Drafts:
    """Replaces one kind of checkpoint.

    Attributes:
        saved: Matches the names of its files and subfolders. Everything else is the user's.
    """

    saved: re.Pattern[str]

    def replace(self, folder: Path, keep_as: Path | None = None) -> None:
        """Replace the folder by its complete draft, and keep the user's own files in it.

        The earlier checkpoint is deleted, or moved to ``keep_as``.
        """
        folder, ready, old = folder.resolve(), draft(folder, "ready"), draft(folder, "old")
        try:
            draft(folder).rename(ready)
        except FileNotFoundError:  # another rank with the same disk does it
            return
        folder.mkdir(exist_ok=True)
        folder.rename(old)
        ready.rename(folder)
        if keep_as is not None:
            self._restore_users_files(folder)
            shutil.rmtree(keep_as, ignore_errors=True)
            old.rename(keep_as)
        self.clean(folder)

    def clean(self, folder: Path) -> None:
        """Remove the hidden folders of a save, also of one that was interrupted."""
        recover(folder)
        self._restore_users_files(folder)
        for kind in ("draft", "ready", "old"):
            shutil.rmtree(draft(folder, kind), ignore_errors=True)

    def _restore_users_files(self, folder: Path) -> None:
        old = draft(folder, "old")
        for each in self._users_files(old):
            kept = folder / each.relative_to(old)
            if not kept.exists():
                with suppress(FileNotFoundError):
                    kept.parent.mkdir(exist_ok=True)
                    each.rename(kept)

    def _users_files(self, folder: Path) -> Iterator[Path]:
        for each in entries(folder):
            if self.saved.fullmatch(each.name):
                yield from self._users_files(each)
            else:
                yield each
