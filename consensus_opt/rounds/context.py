"""What rounds work with and no checkpoint holds: the method, the tensors and the transports."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.utils import parametrize

from consensus_opt.methods import Method
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.guard import Guard
from consensus_opt.rounds.handshake import describe
from consensus_opt.rounds.monitoring.diagnostics import Diagnostics
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import distinct, layout, local, probes
from consensus_opt.transports.transport import Transport


class Participants(NamedTuple):
    """The parameters of a round.

    Attributes:
        x: Their buckets.
        names: Their names.
        is_ordered: Whether the ranks have agreed on the position of each.
        text: What ranks compare.
        probes: The views to search for NaN.
    """

    x: Buckets
    names: set[str]
    is_ordered: bool
    text: str
    probes: list[Tensor]


@dataclass(frozen=True)
class Context:
    """The surroundings of one worker, or of all stacked workers.

    Attributes:
        engine: Holds the parameters.
        method: What the rounds do.
        inventory: Names the tensors.
        transport: Reaches the other workers.
        shards: Reaches the other pieces of this replica (contract C7).
        guard: Lets one collective call run at a time.
        diagnostics: Watches and warns; no result depends on it.
        total_steps: Number of steps that training will take, if it is known.
        join: What to do once a worker runs out of data, "continue" or "stop"; None: none may.
        order: The position of each parameter in a round, by name, as all ranks have agreed.
        whole: Names of plain tensors that all pieces of the replica hold whole.
        is_elastic: Whether workers come and go; a single one then has rounds too.
    """

    engine: Engine
    method: Method
    inventory: Inventory
    transport: Transport
    shards: Transport
    guard: Guard
    diagnostics: Diagnostics = field(default_factory=Diagnostics)
    total_steps: int | None = None
    join: str | None = None
    order: Mapping[str, int] = field(default_factory=dict)
    whole: Sequence[str] = ()
    is_elastic: bool = False
    _cache: dict[object, Participants] = field(default_factory=dict, init=False)

    @cached_property
    def takes_plain_mean(self) -> bool:
        """That of the method, which is not compared anew in each round."""
        return self.method.takes_plain_mean

    def trained(self, moved: Container[int]) -> list[Tensor]:
        """Return the shared parameters that are trainable or have ``moved``, in agreed order."""
        shared, positions = self.inventory.shared(), self.inventory.positions
        names = [name for name in {**self.order, **shared} if name in shared]
        return [shared[n] for n in names if shared[n].requires_grad or positions[n] in moved]

    def participants(self, moved: Container[int]) -> Participants:
        """Return the trained parameters in buckets, cut anew only when one has been replaced."""
        trained = self.trained(moved)
        key = tuple([(id(p), local(p).data_ptr()) for p in trained])
        if key not in self._cache:
            self._cache.clear()
            self._cache[key] = self._describe(trained)
        return self._cache[key]

    def _describe(self, trained: list[Tensor]) -> Participants:
        x, known, shape = self.cut(distinct(trained)), set(map(id, trained)), self.transport.batch
        named = {name: p for name, p in self.inventory.shared().items() if id(p) in known}
        same = {
            "workers": self.transport.size,
            **{f"method's {part}": value for part, value in vars(self.method).items()},
            "bucket_bytes": self.transport.bucket_bytes,
            "piece": f"{self.shards.rank} of {self.shards.size}",
            **{f"parameter #{name}": layout(named[name], shape) for name in sorted(named)},
            "tied parameters": len(trained) - len(x.tensors),
            "total_steps": self.total_steps,
            "join": self.join,
        }
        is_ordered = named.keys() <= self.order.keys()
        return Participants(x, set(named), is_ordered, describe(same), probes(x.tensors))

    def cut(self, tensors: Sequence[Tensor]) -> Buckets:
        """Cut tensors into messages of the transport."""
        for tensor in tensors:
            mesh = getattr(tensor, "device_mesh", None)
            if mesh is not None and mesh.size() != self.shards.size:
                raise TypeError(
                    f"a parameter of shape {tuple(tensor.shape)} is a DTensor on {mesh.size()} "
                    f"ranks, and a replica lies on {self.shards.size}; with fully_shard(model, "
                    "mesh=mesh['shard']) write consensus_opt.integrations.fsdp.consensus(model, "
                    "optimizer, method, mesh)"
                )
        uncounted = self.uncounted(tensors)
        return Buckets(tensors, self.transport.batch, self.transport.bucket_bytes, uncounted)

    def uncounted(self, tensors: Sequence[Tensor]) -> set[int]:
        """Return the numbers of tensors that all pieces hold whole, and piece 0 counts in norms.

        Tensor parallelism leaves norms and biases whole. DTensors say what is split, and so does
        Megatron's mark ``tensor_model_parallel``; without either, ranks have compared their values.
        """
        if self.shards.rank == 0:
            return set()
        shared = self.inventory.shared()
        if any(_is_split(p) is not None for p in shared.values()):
            return {i for i, tensor in enumerate(tensors) if not _is_split(tensor)}
        whole = {id(shared.get(name)) for name in self.whole}
        return {i for i, tensor in enumerate(tensors) if id(tensor) in whole}

    def refresh(self) -> None:
        """Drop what the engine and torch have computed from parameters that were just written."""
        self.engine.refresh()
        torch.clear_autocast_cache()
        parametrize._cache.clear()

    def traffic(self) -> tuple[int, float]:
        """Return the bytes that this process has sent so far, and the seconds that it waited."""
        (sent, waited), (more, longer) = self.transport.traffic(), self.shards.traffic()
        return sent + more, waited + longer

    def own(self, rows: Tensor) -> Tensor:
        """Return of gathered rows, one a worker, those of this process."""
        return rows if self.transport.batch else rows[self.transport.rank]

    def check_outside_join(self, what: str) -> None:
        """Raise ``RuntimeError`` where workers without data could not follow."""
        if self.join is not None:
            raise RuntimeError(
                f"{what} was called inside 'with optimizer.join():', where a worker that has run "
                "out of data cannot take part in it; leave the block first"
            )


def _is_split(tensor: Tensor) -> bool | None:
    if hasattr(tensor, "placements"):
        return not all(each.is_replicate() for each in tensor.placements)
    return getattr(tensor, "tensor_model_parallel", None)
