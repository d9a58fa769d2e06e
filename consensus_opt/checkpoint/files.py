"""Files of tensors, NumPy values and plain types. Reading one runs no code from it."""

from __future__ import annotations

import io
import os
import secrets
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch

_PLAIN = (type(None), bool, int, float, str, np.float32, np.float64, np.int64, torch.Tensor)


def allowing_numpy() -> AbstractContextManager[None]:
    """Let ``torch.load(weights_only=True)`` read numbers and arrays of NumPy 1 and 2."""
    makers: list[Any] = [np.float64().__reduce__()[0], np.empty(0).__reduce__()[0]]
    needed: list[Any] = [bytes, np.ndarray, np.dtype]
    needed += [type(np.dtype(code)) for code in np.typecodes["All"] if code not in "OV"]
    for package in ("numpy.core", "numpy._core"):
        needed += [(maker, f"{package}.multiarray.{maker.__name__}") for maker in makers]
    allowed = torch.serialization.get_safe_globals()  # the user's own have to outlast the block
    return torch.serialization.safe_globals([each for each in needed if each not in allowed])


def read(path: Path | IO[bytes], mmap: bool | None = None) -> Any:
    """Read a file of tensors, NumPy values and plain types; ``mmap`` leaves tensors on the disk."""
    with allowing_numpy():
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)


def write(path: Path, data: Any) -> None:
    """Save tensors and plain types atomically."""
    with replacing(path) as file:
        torch.save(data, file)


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a file that replaces ``path`` when the block ends: completely, or not at all."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):  # torch's own error names only a file offset
            raise error.__context__ from None
        raise
    finally:
        temporary.unlink(missing_ok=True)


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
