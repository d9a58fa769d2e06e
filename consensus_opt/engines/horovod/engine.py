"""The ``Engine`` of a Horovod job.

It knows the parameters' names, connects the workers anew after each ``hvd.init()``, and notices
writes to the parameters that do not come from the optimizer.
"""

import os
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.horovod.gloo import TRANSPORTS, connect
from consensus_opt.backends.horovod.transport import initialization
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.worker.engine import Engine


class HorovodEngine(Engine):
    """An optimizer in a Horovod job, which may be elastic."""

    _initialization: object = None

    def __init__(self, optimizer: torch.optim.Optimizer, named_parameters: Iterable[Any]) -> None:
        super().__init__(optimizer)
        self._named = [pair for pair in named_parameters if isinstance(pair, tuple)]
        self._versions: list[tuple[Tensor, int]] = []

    def names(self) -> dict[int, str]:
        return super().names() | {id(parameter): name for name, parameter in self._named}

    def first_transport(
        self, process_set: Any, timeout: float | None, replica_size: ReplicaSize, name: str | None
    ) -> Transport:
        """Return the initial transport; ``name`` is what the script has passed as ``transport``."""
        if name not in TRANSPORTS:
            raise ValueError(
                f'transport is {name!r}; it must be "gloo", "horovod" or a Transport; write '
                'transport="horovod" to send rounds through Horovod, or leave it out'
            )
        self._name = name
        self._process_set, self._timeout, self._initialization = process_set, timeout, object()
        self.replica_size, elastic = replica_size, os.environ.get("HOROVOD_ELASTIC") == "1"
        is_subset = getattr(process_set, "process_set_id", None) not in (None, 0)
        if replica_size not in (None, 1) and (elastic or is_subset):
            raise ValueError(
                f"replica_size is {replica_size!r}, which divides all ranks of a job of fixed "
                "size; leave it out with process_set= and in elastic Horovod jobs"
            )
        # In an elastic job the other ranks may be mid-training, so connect in the first step.
        return SoloTransport() if elastic else self._connect()

    @property
    def is_current(self) -> bool:
        """Whether the transport was created after the last ``hvd.init()``."""
        return self._initialization is None or self._initialization is initialization()

    def new_transport(self) -> Transport | None:
        return None if self.is_current else self._connect()

    def _connect(self) -> Transport:
        self._initialization, ranks = initialization(), self._process_set
        if getattr(ranks, "process_set_id", None) and not ranks.included():
            return SoloTransport()
        return connect(ranks, self._timeout, self.replica_size, self._name)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def watch(self, on: bool) -> None:
        """Start or stop tracking in-place writes to the parameters."""
        self._versions = [(p, p._version) for p in self.parameters()] if on else []

    @property
    def is_watching(self) -> bool:
        """Whether the optimizer has taken a step since its state was last loaded."""
        return bool(self._versions)

    def written(self) -> list[Tensor]:
        """Return the tracked parameters that were written by something other than the optimizer."""
        return [p for p, version in self._versions if p._version != version]

    def refresh(self) -> None:
        """Exclude the optimizer's latest writes from ``written()``."""
        self.watch(bool(self._versions))

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the optimizer and its parameters' names; a copy finds the workers by itself."""
        held = set(map(id, self.parameters()))
        return type(self), (self.optimizer, [(n, p) for n, p in self._named if id(p) in held])
