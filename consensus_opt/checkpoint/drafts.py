"""Drafts of files and folders, so that a kill or a full disk always leaves one whole checkpoint.

A *draft* is a hidden copy that is written first, and replaces its *target* only once it is
complete. Each save has a random ID, its *mark*. A save uses these hidden files:

::

    .NAME.MARK.draft          the new file or folder of the save with this mark
    .NAME.MARK.HOST-ID.lock   a file that a process keeps locked while it saves
    .NAME.MARK.ready          the folder's draft is complete, but may not be current on all disks
    .NAME.current             names the save while the complete draft is copied over NAME

A NAME that is too long for these files is cut, and ends in its hash.

A file's draft is renamed into place where the mount allows that. A folder is never renamed: it gets
the files of its draft, and so keeps all else. Nothing here sends a message.
"""

import fcntl
import hashlib
import os
import re
import secrets
import shutil
import socket
import time
import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from consensus_opt.checkpoint import copies
from consensus_opt.migrations import interrupted_saves

_HIDDEN = re.compile(
    r"\.(?P<stem>.*)\.(?P<mark>[0-9a-f]{14})\.(draft|ready|\w{8}-\w{8}\.lock)", re.DOTALL
)
_ADDED_BYTES = 39
"""The name of a lock is this many bytes longer than the name of its target."""
_SHORTENED = re.compile(r".*~[0-9a-f]{16}", re.DOTALL)
_USUAL_LIMITS = {"PC_NAME_MAX": 255, "PC_PATH_MAX": 4096}
_LONGEST_SAVE = 24 * 3600
"""Seconds after which a save counts as killed, if its lock may be invisible on this host."""
_LONGEST_START = 60
"""Seconds for which a lock may be empty, and not yet locked."""
_COMPARED_BYTES = 2**16


class Draft(NamedTuple):
    """The hidden files of one save.

    Attributes:
        home: The folder that holds them.
        name: The name of the target in that folder; empty if the folder itself is the target.
    """

    home: Path
    name: str
    mark: int

    @property
    def target(self) -> Path:
        return self.home / self.name

    @property
    def path(self) -> Path:
        return self.home / f"{self._prefix}draft"

    @property
    def _prefix(self) -> str:
        return f".{_stem(self.home, self.name)}.{self.mark:014x}."

    @property
    def _ready(self) -> Path:
        return self.home / f"{self._prefix}ready"

    def fits(self) -> bool:
        """Tell whether the paths of the hidden files are short enough for the system."""
        longest = len(os.fsencode(self.home / _stem(self.home, self.name))) + _ADDED_BYTES
        return longest < _limit(self.home, "PC_PATH_MAX")

    @contextmanager
    def locked(self) -> Iterator[Path]:
        """Show other saves that this one is running, and yield the lock of this process."""
        lock = self.home / f"{self._prefix}{_host()}-{secrets.token_hex(4)}.lock"
        try:
            with copies.create(lock, 0o600) as file:
                with suppress(OSError):  # the mount has no locks
                    fcntl.flock(file, fcntl.LOCK_EX)
                file.write(b"locked")
                copies.flush(file)  # only now does a bucket show it to other nodes
                yield lock
        finally:
            with suppress(OSError):
                lock.unlink()

    def locks(self) -> list[Path]:
        """Return the locks of all processes that take part in this save on this disk."""
        prefix = self._prefix
        return sorted(lock for lock in self.home.glob(".*.lock") if lock.name.startswith(prefix))

    def make_ready(self, saved: str) -> None:
        """Record that this disk's draft is complete. From now on, any disk may make it current.

        Until :meth:`settle`, only all disks together can tell whether the draft counts. ``saved``
        is as for :meth:`make_current`.
        """
        with copies.create(self._ready, 0o600) as file:
            file.write(saved.encode())
            copies.flush(file)

    def is_unsettled(self) -> bool:
        """Tell whether the disks may differ in whether this draft is current."""
        return self._ready.exists()

    def catch_up(self) -> None:
        """Make the draft of a killed save current, because another disk has done so."""
        is_behind = self.is_unsettled() and not self.is_declared()
        if is_behind and all(_is_abandoned(lock, is_ours=True) for lock in self.locks()):
            self.make_current(self._ready.read_text())

    def settle(self) -> None:
        """Take note that the draft is current on all disks, or on none."""
        self._ready.unlink(missing_ok=True)

    def make_current(self, saved: str = "") -> None:
        """Declare the draft complete: loads read it from now on, until it is removed.

        ``saved`` is a regular expression for the files that the draft replaces in a folder. It is
        stored, so that any later save can finish the replacement.
        """
        with copies.create(_pointer(self.home, self.name), 0o600) as file:
            file.write(f"{self.mark} {saved}".encode())
            copies.flush(file)

    def is_declared(self) -> bool:
        """Tell whether :meth:`make_current` was called on this disk."""
        return _current_mark(self.home, self.name) == self.mark

    def is_current(self) -> bool:
        """Tell whether the draft is complete, and its target may be incomplete."""
        if not self.is_declared():
            return False
        if self.path.is_dir():
            return self.target.is_dir()  # the user may have deleted the checkpoint
        # The user may have saved another file there since, so the target has to be a partial copy.
        return _is_cut_copy(self.target, self.path)

    def copy_to_target(self) -> None:
        if self.path.is_dir():
            saved = _pointer(self.home, self.name).read_text().partition(" ")[2]
            copies.replace_files(self.path, self.target, re.compile(saved))
        else:
            copies.copy(self.path, self.target)

    def remove(self) -> None:
        """Remove the draft, whether its target has got its files or not."""
        self.settle()  # first, so that no load takes what a kill may leave of the draft
        if _current_mark(self.home, self.name) in (self.mark, 0):
            _pointer(self.home, self.name).unlink(missing_ok=True)
        if self.path.is_dir():
            shutil.rmtree(self.path, ignore_errors=True)
        else:
            self.path.unlink(missing_ok=True)


def current(path: Path) -> Path:
    """Return the path from which to read a file or a checkpoint.

    That is ``path`` itself, or its draft if a process was killed while it replaced ``path``.
    """
    real = path.resolve()
    for home, name in (real.parent, real.name), (real, ""):
        draft = Draft(home, name, _current_mark(home, name))
        if draft.mark and draft.is_current():
            return draft.path
    return interrupted_saves.current(path)


def in_folder(home: Path) -> dict[Draft, list[Path]]:
    """Return the saves that have hidden files in a folder, each with its locks."""
    locks: dict[Draft, list[Path]] = defaultdict(list)
    for entry in home.glob(".*"):
        if found := _HIDDEN.fullmatch(entry.name):
            draft = Draft(home, _name_of(home, found["stem"]), int(found["mark"], 16))
            locks[draft] += [entry] if entry.suffix == ".lock" else []
    return locks


def clear_killed_saves(own: Draft, *, of_any_host: bool = False, all_agree: bool = False) -> None:
    """Finish or remove the killed saves beside this one.

    A lock may be invisible on other hosts. So the save of another host counts as killed only if it
    is old, if it has the same target as ``own``, or if ``of_any_host`` is set. An unsettled draft
    stays, unless ``all_agree`` says that the disks have just compared their drafts.
    """
    own_targets = (own.target, own.home) if own.target.is_dir() else (own.target,)
    own_stem = _stem(own.home, own.name)  # the name of a target that does not exist yet
    for draft, found_locks in in_folder(own.home).items():
        if draft.path == own.path or (draft.is_unsettled() and not all_agree):
            continue
        is_ours = of_any_host or draft.target in own_targets or draft.name == own_stem
        with suppress(OSError):  # what cannot be removed must not fail this save
            if all(_is_abandoned(lock, is_ours) for lock in found_locks):
                with draft.locked() as lock:  # a second save may want to clear it too
                    if set(draft.locks()) <= {lock, *found_locks}:
                        _clear(draft, found_locks)


def _clear(draft: Draft, locks: list[Path]) -> None:
    if draft.is_current():
        draft.copy_to_target()
    if draft.name:  # a folder that was written in place may hold the drafts of single files
        clear_killed_saves(Draft(draft.target, "", draft.mark), of_any_host=True)
    draft.remove()
    for lock in locks:
        lock.unlink(missing_ok=True)


def _is_abandoned(lock: Path, is_ours: bool) -> bool:
    """Tell whether the process of a lock has ended."""
    status = lock.stat()
    age = time.time() - status.st_mtime
    may_be_cleared = is_ours or age > _LONGEST_SAVE
    is_starting = not status.st_size and age < _LONGEST_START
    if is_starting or not (may_be_cleared or f".{_host()}-" in lock.name):
        return False
    try:
        with lock.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return True
    except BlockingIOError:
        return False
    except OSError:  # the mount has no locks, or the lock is another user's
        return may_be_cleared


def _host() -> str:
    return f"{zlib.crc32(socket.gethostname().encode()):08x}"


def _pointer(home: Path, name: str) -> Path:
    return home / f".{_stem(home, name)}.current"


def _stem(home: Path, name: str) -> str:
    """Return what stands for a target in the names of its hidden files."""
    encoded = os.fsencode(name)
    room = _limit(home, "PC_NAME_MAX") - _ADDED_BYTES
    if len(encoded) <= room:
        return name
    ending = f"~{hashlib.blake2b(encoded, digest_size=8).hexdigest()}"
    return encoded[: max(0, room - len(ending))].decode("ascii", errors="ignore") + ending


def _name_of(home: Path, stem: str) -> str:
    """Return the name of the target with this stem, or the stem if there is no such target."""
    names = os.listdir(home) if _SHORTENED.fullmatch(stem) else ()
    return next((name for name in names if _stem(home, name) == stem), stem)


def _limit(home: Path, name: str) -> int:
    """Return the file system's limit on the bytes of a name or a path."""
    usual = _USUAL_LIMITS[name]
    with suppress(OSError):
        if 0 < (found := os.pathconf(home, name)) < usual:
            return found
    return usual


def _current_mark(home: Path, name: str) -> int:
    try:
        return int(_pointer(home, name).read_text().partition(" ")[0])
    except OSError, ValueError:
        return 0


def _is_cut_copy(file: Path, original: Path) -> bool:
    """Tell whether ``file`` is a copy of ``original`` that was cut off before its end."""
    if not (file.is_file() and original.is_file()):
        return False
    size = file.stat().st_size
    start = max(0, size - _COMPARED_BYTES)
    with file.open("rb") as cut, original.open("rb") as whole:
        cut.seek(start)
        whole.seek(start)
        return size < original.stat().st_size and cut.read() == whole.read(size - start)
