"""A 64-bit checksum of a tensor's values, in a CPU kernel or in plain operations."""

import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from consensus_opt.compression.cpu import SWITCH, call, is_array, is_built
from consensus_opt.transports.tensors import in_memory_order

_CPU_CHUNK = 1 << 16
_CHECKSUM_SOURCE = Path(__file__).with_name("cpu_checksum.c")
_KERNEL_DTYPES = torch.float32, torch.int64


def checksum(tensor: Tensor, batch: tuple[int, ...] = ()) -> Tensor:
    """Return a 64-bit checksum for each worker; shape ``batch``."""
    rows = in_memory_order(tensor, batch).reshape(*batch, -1).contiguous()
    suits_kernel = rows.shape[-1] >= _CPU_CHUNK and rows.dtype in _KERNEL_DTYPES
    if suits_kernel and is_array(rows, rows.dtype, rows.numel()) and _has_checksum_kernel():
        return _kernel_checksum(rows)
    return _plain_checksum(rows)


@torch.no_grad()
def checksum_of_sample(rows: Sequence[Tensor]) -> int:
    """Return a checksum of 52 bits over up to 64 values of each tensor; not 0."""
    samples = [row[:: max(1, len(row) // 64)][:64] for row in rows if len(row)]
    if not samples:
        return 1
    values = torch.cat([part.to(samples[0].device, torch.float64) for part in samples])
    return int(checksum(values.cpu())) % ((1 << 52) - 1) + 1


@cache
def _has_checksum_kernel() -> bool:
    if os.environ.get(SWITCH) == "0" or not is_built(_CHECKSUM_SOURCE):
        return False
    values = torch.linspace(-3, 5, 2 * _CPU_CHUNK + 78, dtype=torch.float32, device="cpu")
    views = (values.view(dtype) for dtype in _KERNEL_DTYPES)
    try:
        return all(torch.equal(_kernel_checksum(each), _plain_checksum(each)) for each in views)
    except OSError:  # the library does not load, of which the codecs warn if a job needs them
        return False


def _kernel_checksum(values: Tensor) -> Tensor:
    found = values.new_empty((), dtype=torch.int64)
    call(_CHECKSUM_SOURCE, "checksum", values, values.itemsize == 8, len(values), _CPU_CHUNK, found)
    return found


def _plain_checksum(rows: Tensor) -> Tensor:
    found = torch.zeros(rows.shape[:-1], dtype=torch.int64, device=rows.device)
    most = _CPU_CHUNK if rows.device.type == "cpu" else 1 << 22  # launches cost more on a GPU
    weights = torch.arange(1, 2 * min(most, rows.shape[-1]) + 1, 2, device=rows.device)
    for part in torch.split(rows, most, dim=-1):
        # A double would round away the low bits of a large 64-bit integer.
        wide = part if part.itemsize == 8 else part.double()
        bits = wide.view(torch.int64)
        bits = bits ^ (bits >> 32)  # round numbers differ in high bits alone, which a sum loses
        found = found * 31 + (bits * weights[: part.shape[-1]]).sum(-1)
    return found
