"""Chooses between fused kernels and plain operations, by comparing them once on each device."""

import os
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import product
from warnings import warn

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.cpu import SWITCH, is_built
from consensus_opt.compression.parameters.blocks import ADDRESSABLE, Blocks, is_addressable
from consensus_opt.compression.parameters.cpu_signs import SOURCE, CpuOperations
from consensus_opt.compression.parameters.fused import FusedOperations, FusedSample
from consensus_opt.compression.parameters.model import Runs
from consensus_opt.compression.parameters.operations import MeanFactors, Operations
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.sample import Sample
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES
from consensus_opt.transports.buckets import Buckets

DEVICE_TYPE = "cuda"
_GROUPS = 1, 2
_PARTS = Part(number=5, total=8, size=7), Part(bits=3)
_ALL_FP32 = (torch.float32,) * len(ADDRESSABLE)
"""The CPU has kernels of their own for such a model."""


def operations_for(blocks: Blocks, part: Part) -> Operations:
    """Return the fused kernels if they can serve these parameters, or else the plain operations."""
    device = blocks.x.device
    if _has_library(device) and has_kernels(device):
        return CpuOperations(blocks, part)
    is_fused = blocks.is_addressable and _is_served(device)
    return (FusedOperations if is_fused else Operations)(blocks, part)


def sample_for(x: Buckets, runs: Runs, weights: Tensor) -> Sample:
    """Return a sample that a fused kernel reads if it can, or else the plain operations."""
    return (FusedSample if is_addressable(x) and _is_served(x.device) else Sample)(x, runs, weights)


def _has_library(device: torch.device) -> bool:
    """Tell whether the C kernels serve this device, and not Triton's interpreter."""
    return device.type == "cpu" and DEVICE_TYPE != "cpu" and is_built(SOURCE)


def _is_served(device: torch.device) -> bool:
    return device.type == DEVICE_TYPE and has_kernels(device)


@cache
def has_kernels(device: torch.device) -> bool:
    """Tell whether one-bit messages use the kernels on this device."""
    return check_kernels("one-bit messages", _difference, device)


def check_kernels(
    purpose: str, difference: Callable[[torch.device], str], device: torch.device
) -> bool:
    """Tell whether some kernels are wanted, and work on this device; warn if they do not work.

    The warning names their ``purpose``. ``difference`` names a result in which they differ from the
    plain operations, if there is one.
    """
    if (switch := os.environ.get(SWITCH) or "1") not in ("0", "1"):
        raise ValueError(
            f"{SWITCH} is {switch!r}, and can be 0 or 1; write {SWITCH}=0 to run without fused "
            "kernels, or unset it"
        )
    if switch == "0":
        return False
    try:
        name = difference(device)
        fault = name and f"they give another {name} than the plain operations"
    except Exception as error:  # of Triton's import, its compiler, a C compiler or the driver
        fault = f"{type(error).__name__}: {str(error).strip()[-300:]}"
    if fault:
        warn(
            f"the fused kernels for {purpose} do not work on {device} ({fault}). The run "
            "goes on with plain operations, which take longer. On a GPU the kernels need a C "
            f"compiler, and the Triton that comes with torch; {SWITCH}=0 does not try them",
            stacklevel=1,
        )
    return not fault


def _difference(device: torch.device) -> str:
    """Name the first result in which the kernels differ from the plain operations, if any."""
    is_cpu = _has_library(device)
    kind = CpuOperations if is_cpu else FusedOperations
    sample = Sample if is_cpu else FusedSample
    models = [ADDRESSABLE, _ALL_FP32] if is_cpu else [ADDRESSABLE]
    for case in product(_GROUPS, _PARTS, models):
        fused = _results(kind, sample, device, *case)
        for name, expected in _results(Operations, Sample, device, *case).items():
            if not torch.equal(fused[name], expected):
                return name
    return ""


def _results(
    kind: type[Operations],
    sample: type[Sample],
    device: torch.device,
    group: int,
    part: Part,
    dtypes: Sequence[torch.dtype] = ADDRESSABLE,
) -> dict[str, Tensor]:
    """Run all operations on a small model. Strengths are powers of two, so x is exact too."""
    random = np.random.RandomState(0)  # NumPy never changes this stream, and it is ours alone
    blocks, reference = _model(random, device, group, dtypes)
    operations = kind(blocks, part)
    message = reference.new_empty(operations.rows, BLOCK_BYTES, dtype=torch.uint8)
    operations.pack(reference, 1.5, message)
    runs = [(i, 2 * BLOCK - 1, 2 * BLOCK + 9) for i in range(len(ADDRESSABLE))]
    weights = noise(random, device, 7 * BLOCK)
    found = {"message": message, "sample": sample(blocks.x, runs, weights).read()}
    received = message.roll(3, 0).view(group, -1, BLOCK_BYTES)
    state = noise(random, device, blocks.count // group, BLOCK).mul_(0.01)
    if group == 1:
        neighbours = torch.stack([message.roll(1, 0), message.roll(2, 0)])
        operations.apply_gossip(reference, message, neighbours, [[0.3], [0.2]], state, 0.5, None)
    else:
        state = state.bfloat16()
        found["mean"] = torch.empty_like(received[0])
        residual = state.new_empty(operations.rows // group, BLOCK)
        operations.average(1, received, state, 1.25, found["mean"], residual)
        operations.keep(residual, state)
    apply = partial(operations.apply_mean, reference, message, received)
    apply(MeanFactors(1 / 3, 0.5), None)
    apply(MeanFactors(0.9, 1.0), torch.tensor(False, device=device))
    x = torch.cat([row.double() for row in blocks.x.rows]).nan_to_num_(0.5)
    return found | {"reference": reference.view(torch.int32), "state": state, "model": x}


def _model(
    random: np.random.RandomState, device: torch.device, group: int, dtypes: Sequence[torch.dtype]
) -> tuple[Blocks, Tensor]:
    """Return parameters of each dtype, unaligned and with each kind of block, and a reference."""
    rows = []
    for dtype in dtypes:
        row = noise(random, device, 10 * BLOCK + 78).to(dtype)[1:]
        row[:BLOCK:5] = 0
        row[BLOCK : 2 * BLOCK] = 0
        row[2 * BLOCK] = -3e4
        row[3 * BLOCK] = torch.inf
        row[4 * BLOCK] = torch.nan
        rows.append(row)
    blocks = Blocks(Buckets(rows), group)
    reference = noise(random, device, blocks.count, BLOCK).mul_(0.1)
    for start in blocks.starts:
        reference[start : start + 2] = 0
    return blocks, reference


def noise(random: np.random.RandomState, device: torch.device, *shape: int) -> Tensor:
    """Return normal values in fp32, which are the same on every device."""
    return torch.from_numpy(random.standard_normal(shape)).to(device, torch.float32)
