"""Ties a worker's file to the checkpoint that a framework has saved.

The two can be from different saves: a job without this package overwrites only the framework's
files, and a kill may leave some workers' files from an earlier save. The framework's files have no
place for a mark (the ID of a save). So a worker's file records what those files held:

- Workers that save together do so after the framework. They share a mark, and record a digest of
  the framework's optimizer file.
- Workers that save without any message cannot know that the optimizer file is written yet. They
  record digests of the common model's trained weights, which the framework restores. Rank 0 always
  records these digests, because a user may replace the weights.
"""

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt.checkpoint import model_state
from consensus_opt.checkpoint.marks import mark_of, marked, new_mark, of_all_ranks
from consensus_opt.transports import Transport

_BESIDE = "digests of the optimizer's file"
_WEIGHTS = "digests of the weights"
_OPTIMIZER_FILES = "optimizer.pt", "optimizer.bin"
_ABSENT = 0
_BLOCK_BYTES = 2**16
_SAMPLES = 64
_VALUES_PER_TENSOR = 1024


def of_save(folder: Path, transport: Transport) -> dict[str, Any]:
    """Return the marks of workers that save together; collective."""
    mark = max(of_all_ranks(transport, new_mark()))  # now the framework has saved on all ranks
    digests = of_all_ranks(transport, _file_digest(folder))  # each node may have its own file
    return marked({_BESIDE: sorted(digests)}, mark)


def of_weights(models: Iterable[nn.Module]) -> dict[str, Any]:
    """Return the digests of the common model."""
    return {_WEIGHTS: list(map(_digest, _trained(models)))}


def is_of_other_save(state: dict[str, Any], folder: Path, models: Iterable[nn.Module]) -> bool:
    """Tell whether a worker's file belongs to another save than the framework's files.

    The framework may not have saved all weights, so it is enough if half of the digests match.
    """
    if _BESIDE in state and _file_digest(folder) not in (_ABSENT, *state[_BESIDE]):
        return True
    recorded = state.get(_WEIGHTS, [])
    present = set(map(_digest, _trained(models))) if recorded else set()
    return 2 * sum(digest in present for digest in recorded) < len(recorded)


def are_of_one_save(state: dict[str, Any] | None, transport: Transport) -> bool:
    """Tell whether all ranks have found a file, and these have the same marks; collective."""
    marks = of_all_ranks(transport, -1 if state is None else mark_of(state))
    weights = of_all_ranks(transport, sum((state or {}).get(_WEIGHTS, [])) % 2**52)
    return len(marks) == 1 and state is not None and len(weights - {_ABSENT}) <= 1


def _file_digest(folder: Path) -> int:
    """Hash blocks from all over the framework's optimizer file, or return 0 if there is none.

    The last block is included, because it holds the checksums of the file's tensors.
    """
    for name in _OPTIMIZER_FILES:
        with suppress(OSError), (folder / name).open("rb") as file:
            last = max(0, file.seek(0, 2) - _BLOCK_BYTES)
            digest = hashlib.sha256()
            for start in sorted({last * sample // _SAMPLES for sample in range(_SAMPLES + 1)}):
                file.seek(start)
                digest.update(file.read(_BLOCK_BYTES))
            return int(digest.hexdigest()[:13], 16)
    return _ABSENT


def _trained(models: Iterable[nn.Module]) -> Iterator[Tensor]:
    """Yield the trained weights as a framework saves them: a state dict has the common model."""
    for model in models:
        state = model.state_dict()
        for name, weight in model.named_parameters():
            is_shared = weight.requires_grad and not hasattr(weight, "_ddp_ignored")
            if is_shared and type(state.get(name)) is Tensor and weight.is_floating_point():
                yield state[name]


def _digest(weight: Tensor) -> int:
    """Hash a sample of a weight, in bf16 so that a job may resume in that dtype."""
    values = weight.detach().flatten()
    sample = values[:: 1 + len(values) // _VALUES_PER_TENSOR]
    return model_state.fingerprint("", sample.to(torch.bfloat16))
