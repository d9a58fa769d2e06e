"""A full disk, a kill between two operations on files, and what a folder holds."""

from __future__ import annotations

import os
import resource
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch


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
    """Copy the folder before each rename and deletion: each copy is what a kill there leaves."""

    def copying(function: Any) -> Any:
        def changed(*args: Any, **kwargs: Any) -> Any:
            shutil.copytree(folder, copies / str(len(os.listdir(copies))))
            return function(*args, **kwargs)

        return changed

    copies.mkdir()
    with (
        patch.multiple(Path, **{n: copying(getattr(Path, n)) for n in ("rename", "replace")}),
        patch.object(os, "unlink", copying(os.unlink)),
    ):
        yield


def contents_of(folder: Path) -> dict[Path, bytes | None]:
    """Return the bytes of each file in a folder, and None for each subfolder."""
    found = folder.rglob("*")
    return {each: each.read_bytes() if each.is_file() else None for each in found}
