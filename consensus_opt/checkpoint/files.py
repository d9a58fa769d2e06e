"""Writes a file completely or not at all, and reads it safely.

Reading runs no code from the file, and an error names the file if it is damaged.
"""

import io
import os
import zipfile
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any
from warnings import warn

import numpy as np
import torch

from consensus_opt.checkpoint import copies, drafts
from consensus_opt.checkpoint.marks import new_mark

_PLAIN = (type(None), bool, int, float, str, np.float32, np.float64, np.int64, torch.Tensor)
_UNZIPPED_START = b"\x80\x02\x8a\x0a"
"""The first bytes of torch's older format, without checksums. DeepSpeed's fast writer can use it.
"""
_CHUNK_BYTES = 2**24


def allowing_numpy() -> AbstractContextManager[None]:
    """Let ``torch.load(weights_only=True)`` read numbers and arrays of NumPy 1 and 2."""
    makers: list[Any] = [np.float64().__reduce__()[0], np.empty(0).__reduce__()[0]]
    needed: list[Any] = [bytes, np.ndarray, np.dtype]
    needed += [type(np.dtype(code)) for code in np.typecodes["All"] if code not in "OV"]
    for package in ("numpy.core", "numpy._core"):
        needed += [(maker, f"{package}.multiarray.{maker.__name__}") for maker in makers]
    allowed = torch.serialization.get_safe_globals()  # the user's own have to outlast the block
    return torch.serialization.safe_globals([each for each in needed if each not in allowed])


def stand_in(missing: Path, present: list[Path], worker: int) -> Path:
    """Return another worker's path to resume from, and warn that this worker's own is missing."""
    found = present[worker % len(present)]
    warn(
        f"the worker in {missing} is missing, as after the loss of a disk. This one takes the "
        f"weights and the optimizer's state from {found}, and its part of the method begins anew",
        stacklevel=1,
    )
    return found


def read(path: str | Path | IO[bytes], mmap: bool | None = None) -> Any:
    """Read a file of tensors, NumPy values and plain types; ``mmap`` leaves tensors on the disk."""
    if isinstance(path, str | Path):
        path = intact(Path(path), with_tensors=not mmap)
    with allowing_numpy():
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)


def intact(path: Path, with_tensors: bool = True) -> Path:
    """Return where to read a file of ``torch.save``, and raise if it is truncated or corrupted."""
    path = drafts.current(path)
    with path.open("rb") as file, naming(path):
        check_archive(file, with_tensors)
    return path


def check_archive(file: IO[bytes], with_tensors: bool = True) -> None:
    """Compare what ``torch.save`` has written with its checksums, which ``torch.load`` ignores."""
    if file.read(len(_UNZIPPED_START)) == _UNZIPPED_START:
        return
    with zipfile.ZipFile(file) as archive:
        for record in archive.infolist():
            is_tensor = record.filename.partition("/")[2].startswith("data/")
            if record.CRC and (with_tensors or not is_tensor):  # a script may turn checksums off
                with archive.open(record) as content:
                    while content.read(_CHUNK_BYTES):
                        pass


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Report an error of the block, which parses a file, as damage to that file."""
    try:
        yield
    except FileNotFoundError, PermissionError, MemoryError:
        raise
    except Exception as error:
        raise RuntimeError(
            f"{path.resolve()} is damaged ({type(error).__name__}: {error}), as after a copy that "
            "was cut off; restore this file, or load an earlier checkpoint"
        ) from error


def read_number(path: Path) -> int:
    """Return the number in a text file, or 0 if there is no such file."""
    with naming(path):
        return int(drafts.current(path).read_bytes()) if path.is_file() else 0


def write(path: str | Path, data: object) -> None:
    """Save tensors and plain types as ``torch.save`` does, but completely or not at all."""
    try:
        with replacing(Path(path)) as file:
            torch.save(data, file)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):  # torch's own error names only a file offset
            raise error.__context__ from None
        raise


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield an open draft that replaces ``path`` when the block ends.

    The file keeps its mode and its group, and a symbolic link to it stays in place.
    """
    real = path.resolve()
    is_new = _is_absent(path)
    is_writable_file = is_new or (path.is_file() and os.access(path, os.W_OK))
    draft = drafts.Draft(real.parent, real.name, new_mark())
    if not (is_writable_file and os.access(real.parent, os.W_OK) and draft.fits()):
        # No draft is possible for a device, or in a folder that takes no new files. If the file
        # itself is not writable, this raises the error that torch.save would raise.
        with path.open("wb") as file:
            yield file
        return
    drafts.clear_killed_saves(draft)
    with draft.locked():
        try:
            with copies.create(draft.path, 0o666 if is_new else 0o600) as file:
                has_access = is_new or copies.take_access(draft.path, real)
                yield file
                copies.flush(file)
            if has_access:
                with suppress(OSError):  # the mount renames nothing, or the file is a mount itself
                    draft.path.replace(real)
                    return
            draft.make_current()
            draft.copy_to_target()
        finally:
            if not draft.is_current():
                draft.remove()


def _is_absent(path: Path) -> bool:
    """Tell whether a file is yet to be created; raise for a name that no file can have."""
    try:
        path.stat()
    except FileNotFoundError:
        return True
    return False


def check_readable(data: Any, name: str) -> None:
    """Raise ``TypeError``, naming the entry, if :func:`read` would refuse a file of ``data``."""
    if type(data) in (dict, OrderedDict, list, tuple):
        for key, value in data.items() if isinstance(data, dict) else enumerate(data):
            check_readable(key, f"a key of {name}")
            check_readable(value, f"{name}[{key!r}]")
    elif type(data) not in _PLAIN or getattr(data, "__dict__", None):
        try:
            torch.save(data, file := io.BytesIO())
            file.seek(0)
            read(file)
        except Exception as error:
            raise TypeError(
                f"{name} is a {type(data).__name__}, which a resumed run could not read; give "
                "tensors, arrays, numbers, strings, and lists and dicts of them (an object's "
                "state_dict(), vars(args), str(path)), or allow its class in both runs with "
                "torch.serialization.add_safe_globals"
            ) from error
