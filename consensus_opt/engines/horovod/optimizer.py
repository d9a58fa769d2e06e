"""``DistributedOptimizer``: a ConsensusOptimizer with the interface of Horovod's optimizer."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Literal

import torch
from torch import Tensor

from consensus_opt.backends.gradients.averager import averager_of
from consensus_opt.backends.horovod.transport import hvd
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.engines.horovod.engine import HorovodEngine
from consensus_opt.engines.horovod.options import rules_of
from consensus_opt.engines.horovod.state import broadcast_state, follow
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.arguments import check_kinds
from consensus_opt.optimizer.change import worker_for
from consensus_opt.optimizer.mean_model.batch_norm import Buffers
from consensus_opt.optimizer.split_models import refuse_split_model
from consensus_opt.patching import find_caller
from consensus_opt.rounds import side_by_side
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.worker.guard import Guard


class DistributedOptimizer(ConsensusOptimizer):
    """Replaces ``horovod.torch.DistributedOptimizer`` by a ConsensusOptimizer.

    Gradients are final when ``backward()`` returns, and calls of ``synchronize()`` and
    ``skip_synchronize()`` may stay. ``hvd.broadcast_optimizer_state`` sends the method's state too,
    but only at the start or after a load.

    Args:
        optimizer: Any optimizer, also a ``horovod.torch.DistributedOptimizer(process_set=node)``,
            which averages gradients inside a node while models are averaged over ``process_set``.
        named_parameters: Ranks match parameters by these names, in whatever order they hold them.
        backward_passes_per_step: Gradients are averaged only after this many backward passes.
            ``num_groups`` and ``groups`` are ignored.
        sparse_as_dense: Under ``quantized_gradients()``, the mean of a sparse gradient is dense
            until ``step()``, which makes it sparse again for SGD and Adagrad, unless they are fused
            or have weight decay. For SparseAdam it is always sparse.
        compression: Only ``Compression.none``; ``quantized_gradients()`` also accepts ``fp16``.
        op: Only ``Average``.
        gradient_predivide_factor: Only 1. ``quantized_gradients()`` takes any: its sums cannot
            overflow, and the factor does not change the mean.
        process_set: The ranks that average; all if not given. Any other rank trains alone.
        method: Any method, such as ``quantized_gradients()`` or ``dppf()``.
        replica_size: Number of ranks per worker, or "node" for all ranks of a node; default 1.
        timeout: Seconds to wait for a peer; by default 600, or Horovod's timeouts if longer.
        transport: The backend between workers: "gloo", "horovod" or a ``Transport``. The default is
            "gloo", except between more than two workers of a Horovod that runs over MPI.
        options: Further arguments of :class:`~consensus_opt.ConsensusOptimizer`.

    Note:
        Under ``hvd.elastic``, the first step after a resume or a reset takes the latest clock, and
        restarts the controller and the topology's cycle.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[tuple[str, Tensor]] | None = None,
        compression: Any = hvd.Compression.none,
        backward_passes_per_step: int = 1,
        op: Any = hvd.Average,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: Any = None,
        sparse_as_dense: bool = False,
        process_set: Any = hvd.global_process_set,
        *,
        method: Method,
        replica_size: ReplicaSize = None,
        timeout: float | None = None,
        transport: Literal["gloo", "horovod"] | Transport | None = None,
        **options: Any,
    ) -> None:
        self._is_scripts_own = options.pop("_is_scripts_own", True)  # only for consensus-opt run
        check_kinds(optimizer, method, model=None, transport=None, shards=None, replica_size=None)
        rules = rules_of(method)
        rules.check(compression, op, gradient_predivide_factor)
        engine = HorovodEngine(optimizer, named_parameters or ())
        if isinstance(transport, Transport):
            options["replica_size"] = replica_size  # ConsensusOptimizer refuses both together
        else:
            if self._is_scripts_own and process_set is hvd.global_process_set and hvd.size() > 1:
                refuse_split_model(engine.parameters(), "HorovodTransport")
            backend = rules.transport if transport is None else transport
            transport = engine.first_transport(process_set, timeout, replica_size, backend)
        super().__init__(
            optimizer, method, transport=transport, timeout=timeout, engine=engine, **options
        )
        vars(self)["process_set"] = process_set
        self._connection.replica_size = replica_size
        for name, value in {
            "backward_passes_per_step": backward_passes_per_step,
            "op": op,
            "gradient_predivide_factor": gradient_predivide_factor,
            "sparse_as_dense": sparse_as_dense,
        }.items():
            if not hasattr(optimizer, name):  # an inner optimizer of Horovod keeps its own
                setattr(self, name, value)
        follow(self)

    def _disconnect(self) -> None:
        """Keep only the method and the clock, until the workers connect after a reset."""
        side_by_side.begin_anew()
        old = self._worker
        alone = SoloTransport()
        old.configure(transport=alone, guard=Guard(alone, alone))
        old.route.transport = alone
        old.route.within_worker()
        new = worker_for(old.context.inventory, self.method)
        self._changes.install(new, is_named=old.context.saves_method)
        self._changes.settle()

    def set_backward_passes_per_step(self, passes: int) -> None:
        self.backward_passes_per_step = passes
        getattr(self.inner, "set_backward_passes_per_step", lambda _: None)(passes)

    def state_dict(self) -> dict[str, Any]:
        """Return the state; for ``broadcast_optimizer_state``, broadcast it and return a stub.

        Horovod's function would call ``step()`` on ranks without state, which applies weight decay
        and may start a round, and it hangs if ranks have state for different parameters. Scripts
        may call it from ``horovod.torch``, and it first calls this method, with no argument that
        identifies it: hence the look at the caller's frame.
        """
        code = hvd.broadcast_optimizer_state.__code__
        caller = find_caller(lambda frame: frame.f_code is code)
        if caller is None:
            return super().state_dict()
        broadcast_state(self, caller.f_locals["root_rank"], super().state_dict)
        return {"state": {None: {}}, "param_groups": []}

    def synchronize(self) -> None:  # type: ignore[override]
        """Finish averaging gradients inside the worker, if it has several ranks."""
        if averager := averager_of(self):
            averager.synchronize()
        getattr(self.inner, "synchronize", lambda: None)()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Wrap ``step()`` in this after ``synchronize()``, as with Horovod's own optimizer."""
        averager = averager_of(self)
        with (
            getattr(averager, "skip_synchronize", nullcontext)(),
            getattr(self.inner, "skip_synchronize", nullcontext)(),
        ):
            yield

    def synchronize_models(self, buffers: Buffers = "average") -> None:
        """Make all workers equal to the mean, parameters and floating-point buffers; collective."""
        super().synchronize(buffers)

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()
        return state | {"held": (*state["held"], self.workers.engine)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        follow(self)
