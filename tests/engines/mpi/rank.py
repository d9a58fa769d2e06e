"""This rank of MPI's world, for what runs there in the tests."""

from collections.abc import Callable
from typing import Any

import torch
from mpi4py import MPI
from torch import nn

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.Get_rank(), WORLD.Get_size()
TIMEOUT = 60.0


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def error_of(function: Callable[[], Any]) -> str:
    """The type and text of what a call raises, "nothing" if it returns."""
    try:
        function()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "nothing"
