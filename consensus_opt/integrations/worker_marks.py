"""Ties a worker's file to the checkpoint that Trainer or Accelerate has saved in the same folder.

A job without this package overwrites only the framework's files, and a kill may leave the files of
some workers from an earlier save. The framework's files have no place for a mark. So a worker's
file records what they held:

- Workers that differ save together, after the framework. They share a mark, and record a digest of
  the framework's optimizer file.
- Identical workers send no message, and that file may not be written yet. They record digests of
  the trained weights, which the framework restores.
"""

import hashlib
import pickle
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from consensus_opt.checkpoint import model_state
from consensus_opt.checkpoint.files import allowing_numpy
from consensus_opt.checkpoint.marks import mark_of, marked, of_all_ranks, shared_mark
from consensus_opt.optimizer import KEY
from consensus_opt.transports import Transport

_BESIDE = "digests of the optimizer's file"
_WEIGHTS = "digests of the weights"
_OPTIMIZER_FILES = "optimizer.pt", "optimizer.bin"
_ABSENT = 0
_BLOCK_BYTES = 2**16
_SAMPLES = 64
_VALUES_PER_TENSOR = 1024


def with_mark(state: dict[str, Any], folder: Path, transport: Transport) -> dict[str, Any]:
    """Mark the state of a worker that differs from the others; collective."""
    mark = shared_mark(transport)  # when this returns, the framework has saved on all ranks
    digests = of_all_ranks(transport, _file_digest(folder))  # each node may have its own file
    return marked(state | {_BESIDE: sorted(digests)}, mark)


def with_weights(state: dict[str, Any], parts: Iterable[object]) -> dict[str, Any]:
    """Record in the state of an identical worker to which weights it belongs."""
    return state | {
        _WEIGHTS: [_digest(weight) for weight in _shared(parts) if weight.requires_grad]
    }


def is_of_other_weights(state: dict[str, Any], parts: Iterable[object]) -> bool:
    """Tell whether most weights differ from the recorded ones; a framework may not save all."""
    recorded = state.get(_WEIGHTS, [])
    present = set(map(_digest, _shared(parts))) if recorded else set()
    return 2 * sum(digest in present for digest in recorded) < len(recorded)


def is_of_other_save(state: dict[str, Any], first: Path) -> bool:
    """Compare a worker's own state with the framework's optimizer, and with worker 0's file."""
    digest = _file_digest(first.parent)
    if digest not in (_ABSENT, *state.get(_BESIDE, [digest])):
        return True
    # Worker 0's file may be on another disk, or hold objects that only the script's reader takes.
    with suppress(OSError, RuntimeError, pickle.UnpicklingError), allowing_numpy():
        other = torch.load(first, map_location="cpu", weights_only=True, mmap=True)
        is_first_outdated = digest in state.get(_BESIDE, ()) and digest not in other.get(
            _BESIDE, ()
        )
        return not is_first_outdated and _save_of(other) != _save_of(state)
    return False


def _save_of(state: dict[str, Any]) -> tuple[int, list[int]]:
    """Return the mark, and the clocks, which tell apart the saves that have none."""
    parts = (part for part in state.values() if isinstance(part, dict) and KEY in part)
    return mark_of(state), [part[KEY]["clock"] for part in parts]


def _file_digest(folder: Path) -> int:
    """Hash blocks from all over the optimizer's file; the last holds its tensors' checksums."""
    for name in _OPTIMIZER_FILES:
        with suppress(OSError), (folder / name).open("rb") as file:
            last = max(0, file.seek(0, 2) - _BLOCK_BYTES)
            digest = hashlib.sha256()
            for start in sorted({last * each // _SAMPLES for each in range(_SAMPLES + 1)}):
                file.seek(start)
                digest.update(file.read(_BLOCK_BYTES))
            return int(digest.hexdigest()[:13], 16)
    return _ABSENT


def _shared(parts: Iterable[object]) -> list[nn.Parameter]:
    """Return the weights that identical workers have in common."""
    weights = (each for part in parts if isinstance(part, nn.Module) for each in part.parameters())
    ordinary = (each for each in weights if type(each) is nn.Parameter and each.is_floating_point())
    return [each for each in ordinary if not hasattr(each, "_ddp_ignored")]


def _digest(weight: nn.Parameter) -> int:
    """Hash a sample of a weight, in bf16 so that a job may resume in that dtype."""
    values = weight.detach().flatten()
    sample = values[:: 1 + len(values) // _VALUES_PER_TENSOR]
    return model_state.fingerprint("", sample.to(torch.bfloat16))
