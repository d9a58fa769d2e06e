"""Calls the CPU kernels: C libraries that ``setup.py`` builds if it finds a compiler.

They use neither Python's API nor torch's, and ctypes releases the GIL while they run. A library's
name holds the hash of its source, so one that was built from another version is never loaded.
"""

import ctypes
import hashlib
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

SWITCH = "CONSENSUS_OPT_KERNELS"
"""The environment variable that turns all kernels off, also those of a GPU."""


@cache
def is_built(source: Path) -> bool:
    """Tell whether there is a library of this C file."""
    return source.exists() and _library(source).exists()


def is_array(tensor: Tensor, dtype: torch.dtype, *shape: int) -> bool:
    """Tell whether C can use a tensor as an array: contiguous, on the CPU, and of this layout."""
    is_in_memory = type(tensor) is Tensor and tensor.is_cpu and tensor.is_contiguous()
    return is_in_memory and (tensor.dtype, tensor.shape) == (dtype, shape)


def call(source: Path, kernel: str, *arguments: Tensor | float | None) -> None:
    """Run a kernel. It gets a tensor or None as a pointer, an int in 64 bits and a float in 32."""
    getattr(_load(source), kernel)(*map(_in_c, arguments))


def _library(source: Path) -> Path:
    text = Path(__file__).with_suffix(".h").read_bytes() + source.read_bytes()
    return source.with_suffix(f".{hashlib.sha256(text).hexdigest()[:12]}.so")


@cache
def _load(source: Path) -> ctypes.CDLL:
    return ctypes.CDLL(str(_library(source)))


def _in_c(argument: Tensor | float | None) -> object:
    if isinstance(argument, Tensor):
        return ctypes.c_void_p(argument.data_ptr())
    if argument is None:
        return None
    return ctypes.c_int64(argument) if isinstance(argument, int) else ctypes.c_float(argument)
