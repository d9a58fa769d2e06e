"""Sends Python values between ranks, in a form that runs no code where it is read.

The ``*_object`` collectives of torch and Horovod unpickle whatever arrives. Use these instead.
"""

import io
import pickle
from collections.abc import Callable
from typing import IO, Any

import torch
from torch import Tensor


def all_gather(gather: Callable[[Tensor], Tensor], value: Any, *kinds: type) -> list[Any]:
    """Return the value of each rank; collective.

    Args:
        gather: Stacks the vectors of all ranks, which are on the CPU and equally long.
        value: Made of tensors and plain types.
        kinds: The named tuples and dataclasses that it may also hold.
    """
    torch.save(value, file := io.BytesIO())
    own = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
    lengths = gather(torch.tensor([len(own)], device="cpu")).flatten().tolist()
    rows = gather(torch.nn.functional.pad(own, (0, max(lengths) - len(own)))).cpu().numpy()
    return [read(io.BytesIO(row[:n]), *kinds) for row, n in zip(rows, lengths, strict=True)]


def read(file: IO[bytes], *kinds: type, device: str = "cpu") -> Any:
    """Return what another rank has written with ``torch.save``; refuse objects of other kinds."""
    allowed = torch.serialization.get_safe_globals()  # the user's own have to outlast the block
    try:
        with torch.serialization.safe_globals([each for each in kinds if each not in allowed]):
            return torch.load(file, map_location=device, weights_only=True)
    except pickle.UnpicklingError as error:
        file.seek(0)
        names = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        raise TypeError(
            f"another rank has sent objects of {', '.join(sorted(names)) or 'an unknown class'}, "
            "and only tensors and plain types are read, because others can run code; keep them out "
            "of the saved state, or pass them to torch.serialization.add_safe_globals() on all "
            "ranks"
        ) from error
