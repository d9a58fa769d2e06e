"""Lightning: a strategy for DDP or FSDP2 that switches on the code of ``consensus-opt run``."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from wrapt import ObjectProxy

from consensus_opt.integrations.from_json import MethodLike, as_method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.patching import importing, require
from consensus_opt.prefix.switch import JobOfClass, switch_on_for_fsdp
from consensus_opt.worker.handshake import Call

with importing("lightning", "pip install 'consensus-opt[lightning]'"):
    from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy


class ConsensusStrategy(DDPStrategy):
    """A ``DDPStrategy`` with a consensus method, whose ``timeout`` applies between workers too.

    Args:
        method: Any method, in any form that ``ConsensusTrainer`` takes. Pass None if the module
            wraps its optimizers itself.
        consensus: Further arguments of ConsensusOptimizer, such as ``{"replica_size": "node"}``.
            ``total_steps`` defaults to the Trainer's number of steps.
        **kwargs: Passed to ``DDPStrategy``. If they have ``data_parallel_size``, the result is
            a ``ModelParallelStrategy`` instead, for a module that shards itself with FSDP2.
    """

    optimizers: Any
    consensus_job: Any = None

    def __init__(
        self, method: MethodLike | None, consensus: Mapping[str, Any] | None = None, **kwargs: Any
    ) -> None:
        if type(self) is ConsensusStrategy and "data_parallel_size" in kwargs:
            sharded: Any = self
            sharded.__class__ = _ShardedStrategy
            sharded.__init__(method, consensus, **kwargs)
            return
        super().__init__(**kwargs)
        require("lightning", DDPStrategy, "configure_ddp load_optimizer_state_dict")
        self._method = None if method is None else as_method(method)
        self._consensus = dict(consensus or {})
        self._adopted: list[ConsensusOptimizer] = []

    def setup_environment(self) -> None:
        """Make the job in the process that trains, which Lightning may have spawned."""
        super().setup_environment()
        consensus = _with_node_size(self._consensus, self.num_processes)
        self.consensus_job = self.consensus_job or JobOfClass(self._method, consensus)

    def configure_ddp(self) -> None:
        """Wrap the model in DDP as Lightning does."""
        with self.consensus_job.making_ddp():
            super().configure_ddp()

    def setup_optimizers(self, trainer: Any) -> None:
        """Give the optimizers their method, and check that either all ranks resume or none."""
        super().setup_optimizers(trainer)
        self._adopted = [self.consensus_job.adopt(optimizer) for optimizer in self.optimizers]
        self.optimizers = list(map(_Optimizer, self.optimizers, self._adopted, strict=True))
        for adopted in self._adopted:
            adopted.workers.handshake(Call.LOAD if trainer.ckpt_path else Call.START)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Replace each worker's local model by the mean model inside the block; collective."""
        with ExitStack() as stack:
            for optimizer in self._adopted:
                stack.enter_context(optimizer.averaged())
            yield


class _ShardedStrategy(ModelParallelStrategy):
    """The strategy that ``ConsensusStrategy(...)`` returns for FSDP2."""

    def __init__(
        self, method: MethodLike, consensus: Mapping[str, Any] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(**kwargs)
        self._method = as_method(method)
        self._consensus = dict(consensus or {})

    def setup_environment(self) -> None:
        """Patch the process that trains, before its module calls ``fully_shard``."""
        super().setup_environment()
        switch_on_for_fsdp(self._method, _with_node_size(self._consensus, self.num_processes))


def _with_node_size(consensus: Mapping[str, Any], devices: int) -> Mapping[str, Any]:
    """Resolve a ``"replica_size"`` of ``"node"``, because Lightning sets no LOCAL_WORLD_SIZE."""
    is_node = consensus.get("replica_size") == "node"
    return {**consensus, "replica_size": devices} if is_node else consensus


class _Optimizer(ObjectProxy):  # type: ignore[type-arg]
    """A proxy of the module's optimizer, with the public attributes of its ConsensusOptimizer."""

    def __init__(self, optimizer: Any, consensus: ConsensusOptimizer) -> None:
        super().__init__(optimizer)
        self._self_consensus = consensus

    def __getattr__(self, name: str) -> Any:
        is_own = name.startswith("_") or hasattr(self.__wrapped__, name)
        return getattr(self.__wrapped__ if is_own else self._self_consensus, name)
