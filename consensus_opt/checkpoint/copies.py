"""Replaces files by those of a draft, and keeps their modes, groups and symbolic links.

A mount may refuse to rename, to link, or to change a mode or a group. Each of these is tried, and
what remains in the end is a plain copy.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

_ACL = "system.posix_acl_access"
_ANY_NAME = re.compile(".+")


def walk(folder: Path, names: re.Pattern[str], within: str = "") -> Iterator[Path]:
    """Yield the files and subfolders whose relative paths match; a subfolder follows its files."""
    for entry in folder.glob("*"):  # nothing for a file, or a folder that cannot be listed
        if names.fullmatch(within + entry.name):
            yield from walk(entry, names, f"{within}{entry.name}/")
            yield entry


def create(file: Path, mode: int) -> IO[bytes]:
    """Open a file for writing. If it is new, it has at most this mode from the start."""
    return open(file, "wb", opener=partial(os.open, mode=mode & 0o777))


def flush(file: IO[bytes]) -> None:
    """Wait until what was written is on the disk."""
    file.flush()
    os.fsync(file.fileno())


def take_access(new: Path, old: Path) -> bool:
    """Give ``new`` the owner, group, mode and ACL of ``old``; tell whether group and mode match."""
    wanted = old.stat()
    for owner, group in (-1, wanted.st_gid), (wanted.st_uid, -1):  # only root changes the owner
        with suppress(OSError):
            os.chown(new, owner, group)
    if new.stat().st_gid != wanted.st_gid:
        return False
    with suppress(OSError):  # it has none
        os.removexattr(new, _ACL)
    with suppress(OSError):
        shutil.copystat(old, new)
    with suppress(OSError):
        os.utime(new)  # copystat has also copied the times
    return new.stat().st_mode == wanted.st_mode


def make_private_folder(new: Path, like: Path) -> None:
    """Create a folder that only its owner can enter; new files get the group as in ``like``."""
    new.mkdir(mode=0o700, exist_ok=True)
    take_access(new, like)
    with suppress(OSError):
        new.chmod(new.stat().st_mode & ~0o077)


def copy(source: Path, target: Path) -> None:
    """Write a file's bytes into ``target``, and leave other hard links to the target unchanged."""
    if target.exists() and target.stat().st_nlink > 1:
        target.unlink()
    is_new = not target.exists()
    with source.open("rb") as original, create(target, source.stat().st_mode) as file:
        if is_new:
            take_access(target, source)
        shutil.copyfileobj(original, file)
        flush(file)


def link_files(source: Path, target: Path, names: re.Pattern[str] = _ANY_NAME) -> None:
    """Give a folder the files of another, as hard links or else as copies."""
    for file in filter(Path.is_file, walk(source, names)):
        link = (target / file.relative_to(source)).resolve()
        link.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(file.resolve(), link)
        except OSError:
            copy(file, link)


def replace_files(draft: Path, folder: Path, saved: re.Pattern[str]) -> None:
    """Replace the ``saved`` files of a folder by those of a draft, which stays whole.

    All earlier files go first, so that no other program ever reads a mixture of two saves.
    """
    for old in walk(folder, saved):
        new = draft / old.relative_to(folder)
        if old.is_dir():
            if not new.exists():
                with suppress(OSError):  # it holds files of the user
                    old.rmdir()
        elif not new.exists():
            old.unlink()
        elif old.exists():
            if take_access(new, old) or old.stat().st_nlink > 1:
                old.resolve().unlink()
            # A new file could not get this group and mode, so the old file is emptied and reused.
            else:
                old.write_bytes(b"")
    link_files(draft, folder)
