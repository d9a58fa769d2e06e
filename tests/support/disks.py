"""A full disk, mounts that refuse operations, a kill between two of them, and damaged files."""

import errno
import os
import resource
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

MOUNTS = {
    "ordinary": (),
    "no links": ("link", "symlink"),
    "no renames": ("rename", "replace"),
    "a bucket": ("rename", "replace", "link", "symlink", "chmod", "chown"),
}
"""The functions of ``os`` that each kind of mount refuses."""


def garble(file: Path) -> None:
    """Change bytes all over the middle of a file, and keep its size."""
    data = bytearray(file.read_bytes())
    for index in range(len(data) // 3, 2 * len(data) // 3 + 1, 5):
        data[index] ^= 0xFF
    file.write_bytes(data)


DAMAGES: dict[str, Callable[[Path], None]] = {
    "empty": lambda file: os.truncate(file, 0),
    "cut": lambda file: os.truncate(file, file.stat().st_size // 2),
    "garbled": garble,
}


@contextmanager
def mount(refused: tuple[str, ...], folder: Path = Path("/")) -> Iterator[None]:
    """Let these functions of ``os`` fail in this process, if their target is in a folder."""

    def refusing(name: str, function: Any, *args: Any, **kwargs: Any) -> Any:
        sets_access = name in ("chmod", "chown")
        if Path(args[0 if sets_access else 1]).absolute().is_relative_to(folder):
            raise OSError(errno.EPERM if sets_access else errno.ENOSYS, f"{name} is refused")
        return function(*args, **kwargs)

    with ExitStack() as stack:
        for name in refused:
            stack.enter_context(patch.object(os, name, partial(refusing, name, getattr(os, name))))
        yield


@contextmanager
def damaged(file: Path, damage: Callable[[Path], None], is_own: bool = True) -> Iterator[None]:
    """Damage a file for the time of the block, on the rank that owns it."""
    whole = file.read_bytes() if is_own else b""
    if is_own:
        damage(file)
    yield
    if is_own:
        file.write_bytes(whole)


@contextmanager
def full_disk(size: int) -> Iterator[None]:
    """Let this process write no file beyond this number of bytes."""
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@contextmanager
def before_each_change(folder: Path, copies: Path) -> Iterator[None]:
    """Copy the folder before each change of a file: each copy is what a kill there leaves."""

    def copying(function: Any) -> Any:
        def changed(*args: Any, **kwargs: Any) -> Any:
            copy = copies / str(len(os.listdir(copies)))
            subprocess.run(["cp", "-a", folder, copy], check=False)  # another rank may delete files
            return function(*args, **kwargs)

        return changed

    copies.mkdir()
    changes = {name: copying(getattr(os, name)) for name in ("fsync", "replace", "link", "unlink")}
    with (
        patch.multiple(os, **changes),
        patch.object(shutil, "copyfileobj", copying(shutil.copyfileobj)),
    ):
        yield


def killed_copies(copies: Path) -> list[Path]:
    """Return the copies of :func:`before_each_change` in their order."""
    return sorted(copies.iterdir(), key=lambda each: int(each.name))


def hidden_in(folder: Path) -> list[Path]:
    """Return the hidden files and folders, without that of ``torch.distributed.checkpoint``."""
    return [each for each in folder.rglob(".*") if each.name != ".metadata"]


def contents_of(folder: Path) -> dict[Path, bytes | None]:
    """Return the bytes of each file in a folder, and None for each subfolder."""
    found = folder.rglob("*")
    return {each: each.read_bytes() if each.is_file() else None for each in found}
