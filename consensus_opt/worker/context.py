"""The configuration of a worker, which no checkpoint holds: method, tensors and transports."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Self

import torch
from torch import Tensor
from torch.nn.utils import parametrize

from consensus_opt.advice import WarnOnce, advice, as_flag
from consensus_opt.methods import Method
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import addresses, distinct, layout
from consensus_opt.transports.transport import SoloTransport, Transport
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.guard import Guard
from consensus_opt.worker.handshake import describe
from consensus_opt.worker.log.job import JobDescription
from consensus_opt.worker.parameters import Inventory, Named
from consensus_opt.worker.searched import Searched
from consensus_opt.worker.step_timer import StepTimer


@dataclass(frozen=True)
class Participants:
    """The parameters that the workers train together.

    Attributes:
        x: The parameters, split into buckets.
        named: The same tensors, sorted by their names.
        is_ordered: Whether the ranks have agreed on the position of every parameter.
        text: The description whose hash ranks compare.
        searched: The views of the parameters that are searched for NaN and for writes of the
            script, in the order of ``named``.
    """

    x: Buckets
    named: Named
    is_ordered: bool
    text: str
    searched: Searched


@dataclass
class _Cache:
    """The results of a context's latest look at the optimizer's parameters."""

    shared: Named | None = None
    ordered: Sequence[tuple[int, Tensor]] = ()  # with their positions in the optimizer
    key: object = None
    participants: Participants | None = None


@dataclass(frozen=True)
class Context:
    """The context of one worker, or of all stacked workers (those simulated in one process).

    Attributes:
        shards: The transport to the ranks that hold the other shards of this replica (contract C7).
        guard: Is held during each collective call.
        warn_once: Gives each warning once under this method.
        join: The policy for uneven inputs, "continue" or "stop"; None outside join().
        order: The position of each parameter in a message, by name, as all ranks have agreed.
        replicated: Names of plain tensors that are identical on all shards of the replica.
        is_elastic: Whether workers can leave and join. If so, even a single worker makes rounds.
        shards_overlap: Whether any shard of the replica ``has_replicated``.
        saves_method: Whether saved state names the method, because the job has changed it.
        is_supervised: Whether ``consensus-opt run`` keeps a common model of workers that differ.
            The script then needs no warnings about what it saves, or leaves out of the mean.
    """

    engine: Engine
    method: Method
    inventory: Inventory
    transport: Transport
    shards: Transport
    guard: Guard
    warn_once: WarnOnce = field(default_factory=WarnOnce)
    timer: StepTimer = field(default_factory=StepTimer)
    total_steps: int | None = None
    join: str | None = None
    order: Mapping[str, int] = field(default_factory=dict)
    replicated: Sequence[str] = ()
    is_elastic: bool = False
    shards_overlap: bool = False
    saves_method: bool = False
    is_supervised: bool = False
    _cache: _Cache = field(default_factory=_Cache, init=False)

    @classmethod
    def alone(cls, inventory: Inventory, method: Method) -> Self:
        """Return the context of a worker that has yet to find the others."""
        solo = SoloTransport()
        return cls(inventory.engine, method, inventory, solo, solo, Guard(solo, solo))

    @cached_property
    def replica_text(self) -> str:
        """The description that all ranks of one worker must agree on; empty for a single rank."""
        if len(self.transport.levels()) == 1 and self.shards.size == 1:
            return ""
        same = {"worker": self.transport.rank, "method": repr(self.method), "join": self.join}
        return describe(same)

    @cached_property
    def ranks_per_node(self) -> int:
        """Number of ranks that hold the same parameters as one worker, and share its messages."""
        return self.job.ranks_per_node

    def spell(self, name: str, value: object) -> str:
        """Return how the user sets an option; warnings give their advice in this form."""
        return advice(self.engine.spell(name, value), as_flag(name, value))

    @cached_property
    def job(self) -> JobDescription:
        return JobDescription.of(self.method, self.transport, self.shards, self.total_steps)

    @cached_property
    def _weight_itemsize(self) -> int | None:
        return min((weight.itemsize for weight in self.engine.weights()), default=None)

    @property
    def has_peers(self) -> bool:
        """Whether there are, or may come, other workers."""
        return self.transport.size > 1 or self.is_elastic

    def gradient_bytes(self, x: Buckets) -> int:
        """Return the size of the parameters' gradients, which have the dtype of the weights."""
        return x.nbytes if self._weight_itemsize is None else x.numel * self._weight_itemsize

    def trained(self, moved: Container[int]) -> list[Tensor]:
        """Return the shared parameters that the workers train, in the order that ranks agreed on.

        A parameter counts if it requires gradients, or if its position in the optimizer is in
        ``moved``: it has trained since the last round, and may have been frozen since.
        """
        cache = self._cache
        if (shared := self.inventory.shared()) is not cache.shared:
            names = [name for name in {**self.order, **shared} if name in shared]
            cache.ordered = [(self.inventory.positions[name], shared[name]) for name in names]
            cache.shared = shared
        return [p for position, p in cache.ordered if position in moved or p.requires_grad]

    def participants(self, moved: Container[int]) -> Participants:
        """Return the trained parameters in buckets; the result is cached until they change."""
        trained = self.trained(moved)
        key = list(map(id, trained)), addresses(trained)
        cache = self._cache
        if cache.participants is None or key != cache.key:
            cache.participants = None  # it may hold the memory of replaced parameters
            cache.participants = self._describe(trained)
            cache.key = key
        return cache.participants

    def _describe(self, trained: list[Tensor]) -> Participants:
        x = self.cut(distinct(trained))
        known = set(map(id, trained))
        named = {name: p for name, p in sorted(self.inventory.shared().items()) if id(p) in known}
        same = {
            "workers": self.transport.size,
            **{f"method's {name}": value for name, value in vars(self.method).items()},
            "bucket_bytes": self.transport.bucket_bytes,
            "shard": f"{self.shards.rank} of {self.shards.size}",
            **{f"parameter #{name}": layout(p, x.batch) for name, p in named.items()},
            "tied parameters": len(trained) - len(x.tensors),
            "total_steps": self.total_steps,
            "join": self.join,
        }
        is_ordered = named.keys() <= self.order.keys()
        return Participants(x, named, is_ordered, describe(same), Searched(named.values()))

    def cut(self, tensors: Sequence[Tensor]) -> Buckets:
        """Split tensors into buckets of the transport's size."""
        for tensor in tensors:
            mesh = getattr(tensor, "device_mesh", None)
            if mesh is not None and mesh.size() != self.shards.size and not self._is_hybrid(tensor):
                raise TypeError(
                    f"a parameter of shape {tuple(tensor.shape)} is a DTensor on {mesh.size()} "
                    f"ranks, and a replica lies on {self.shards.size}; with fully_shard(model, "
                    "mesh=mesh['shard']) write consensus_opt.integrations.fsdp.consensus(model, "
                    "optimizer, method, mesh)"
                )
        uncounted = self.uncounted(tensors)
        return Buckets(tensors, self.transport.batch, self.transport.bucket_bytes, uncounted)

    def _is_hybrid(self, tensor: Any) -> bool:
        """Tell whether a DTensor has one replica on each worker, as under ``consensus-opt run``."""
        shape = (self.transport.size, self.shards.size)
        return bool(tensor.device_mesh.shape == shape and tensor.placements[0].is_replicate())

    def uncounted(self, tensors: Sequence[Tensor]) -> set[int]:
        """Return the indices of replicated tensors, which only shard 0 counts in norms.

        Tensor parallelism replicates norms and biases. DTensors say what is sharded, and so does
        Megatron's ``tensor_model_parallel``; without either, ranks have compared their values.
        """
        if self.shards.rank == 0:
            return set()
        shared = self.inventory.shared()
        if any(_is_sharded(p) is not None for p in shared.values()):
            return {i for i, tensor in enumerate(tensors) if not _is_sharded(tensor)}
        replicated = {id(shared.get(name)) for name in self.replicated}
        return {i for i, tensor in enumerate(tensors) if id(tensor) in replicated}

    def has_replicated(self) -> bool:
        """Tell whether this shard holds a tensor that the others hold too."""
        marks = list(map(_is_sharded, self.inventory.shared().values()))
        return not all(marks) if any(mark is not None for mark in marks) else bool(self.replicated)

    def refresh(self, before_step: bool = False) -> None:
        """Invalidate the engine's and torch's caches after the parameters were written."""
        if before_step:
            self.engine.refresh_before_step()
        else:
            self.engine.refresh()
        torch.clear_autocast_cache()
        parametrize._cache.clear()

    def traffic(self) -> tuple[int, float]:
        """Return the bytes that this process has sent so far, and the seconds that it waited."""
        sent, waited = self.transport.traffic()
        more, longer = self.shards.traffic()
        return sent + more, waited + longer

    def own(self, rows: Tensor) -> Tensor:
        """Select this process's rows from an all-gather with one row per worker."""
        return rows if self.transport.batch else rows[self.transport.rank]

    def check_outside_join(self, what: str) -> None:
        """Raise ``RuntimeError`` inside ``join()``, where joined ranks cannot shadow the call."""
        if self.join is not None:
            raise RuntimeError(
                f"{what} was called inside 'with optimizer.join():', where a worker that has run "
                "out of data cannot take part in it; leave the block first"
            )


def _is_sharded(tensor: Tensor) -> bool | None:
    if hasattr(tensor, "placements"):
        return not all(placement.is_replicate() for placement in tensor.placements)
    return getattr(tensor, "tensor_model_parallel", None)
