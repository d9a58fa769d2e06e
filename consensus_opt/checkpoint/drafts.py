"""Drafts of files and folders, so that a kill or a full disk always leaves one whole checkpoint.

::

    .NAME.MARK.draft          the new file or folder of the save with this mark
    .NAME.MARK.HOST-ID.lock   a file that a process keeps locked while it saves
    .NAME.current             names the save while the complete draft is copied over NAME

A file's draft is renamed into place where the mount allows that. A folder is never renamed: it gets
the files of its draft, and so keeps all else. Nothing here sends a message.
"""

import fcntl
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

_HIDDEN = re.compile(r"\.(?P<name>.*)\.(?P<mark>[0-9a-f]{14})\.(draft|\w{8}-\w{8}\.lock)")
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
        return f".{self.name}.{self.mark:014x}."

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
        found = self.home.glob(".*.lock")
        return sorted(each for each in found if each.name.startswith(self._prefix))

    def make_current(self, saved: str = "") -> None:
        """Declare the draft complete: loads read it from now on, until it is removed.

        ``saved`` matches the files that it replaces in a folder, so that any save can finish that.
        """
        with copies.create(_pointer(self.home, self.name), 0o600) as file:
            file.write(f"{self.mark} {saved}".encode())
            copies.flush(file)

    def is_current(self) -> bool:
        """Tell whether the draft is complete, and its target may be incomplete."""
        if _current_mark(self.home, self.name) != self.mark:
            return False
        if self.path.is_dir():
            return self.target.is_dir()  # the user may have deleted the checkpoint
        return _is_cut_copy(self.target, self.path)  # or may have saved another file there

    def copy_to_target(self) -> None:
        if self.path.is_dir():
            saved = _pointer(self.home, self.name).read_text().partition(" ")[2]
            copies.replace_files(self.path, self.target, re.compile(saved))
        else:
            copies.copy(self.path, self.target)

    def remove(self) -> None:
        """Remove the draft, whether its target has got its files or not."""
        if _current_mark(self.home, self.name) in (self.mark, 0):
            _pointer(self.home, self.name).unlink(missing_ok=True)
        if self.path.is_dir():
            shutil.rmtree(self.path, ignore_errors=True)
        else:
            self.path.unlink(missing_ok=True)


def current(path: Path) -> Path:
    """Return where a file or a checkpoint is whole, also after a kill during its replacement."""
    real = path.resolve()
    for home, name in (real.parent, real.name), (real, ""):
        draft = Draft(home, name, _current_mark(home, name))
        if draft.mark and draft.is_current():
            return draft.path
    return interrupted_saves.current(path)


def clear_killed_saves(own: Draft, *, of_any_host: bool = False) -> None:
    """Finish or remove the killed saves beside this one.

    A lock may be invisible on other hosts. So unless ``of_any_host`` is set, their saves count as
    killed only if they are old, or write where this one does.
    """
    own_targets = (own.target, own.home) if own.target.is_dir() else (own.target,)
    locks: dict[Draft, list[Path]] = defaultdict(list)
    for each in own.home.glob(".*"):
        if found := _HIDDEN.fullmatch(each.name):
            draft = Draft(own.home, found["name"], int(found["mark"], 16))
            locks[draft] += [each] if each.suffix == ".lock" else []
    locks.pop(own, None)
    for draft, found_locks in locks.items():
        is_ours = of_any_host or draft.target in own_targets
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
    return home / f".{name}.current"


def _current_mark(home: Path, name: str) -> int:
    try:
        return int(_pointer(home, name).read_text().partition(" ")[0])
    except OSError, ValueError:
        return 0


def _is_cut_copy(file: Path, original: Path) -> bool:
    if not (file.is_file() and original.is_file()):
        return False
    size = file.stat().st_size
    start = max(0, size - _COMPARED_BYTES)
    with file.open("rb") as cut, original.open("rb") as whole:
        cut.seek(start)
        whole.seek(start)
        return size < original.stat().st_size and cut.read() == whole.read(size - start)
