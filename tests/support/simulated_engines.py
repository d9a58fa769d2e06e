"""Both kinds of methods on the simulated GPU, beside the streams that DDP, FSDP and ZeRO use."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from consensus_opt import ConsensusOptimizer, Method
from consensus_opt.backends.route import Route
from consensus_opt.engines.deepspeed.gradients import PARTITIONS, ZeROAverager
from consensus_opt.gradient_sync.buckets import HookedAverager
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.transports import Transport
from consensus_opt.worker.engine import ReducingEngine
from tests.support.simulated_gpu.cluster import Cluster, model_and_optimizer
from tests.support.simulated_gpu.streams import Stream

LAYER_SECONDS = 0.002


class _Route(Route):
    def __init__(self, transport: Transport, hook: Callable[[Exchange, Transport], None]) -> None:
        super().__init__(transport)
        self._hook = hook

    def across_workers(self, exchange: Exchange) -> None:
        self._hook(exchange, self.transport)


class _Engine(ReducingEngine):
    """Leaves it to the training what to do with the exchange."""

    def __init__(self, optimizer: Any, hook: Callable[[Exchange, Transport], None]) -> None:
        super().__init__(optimizer)
        self._hook = hook

    def route(self, transport: Transport) -> Route:
        return _Route(transport, self._hook)


class DDP:
    """Nodes of 8 ranks. Each layer has a bucket, which the compute stream fills.

    Attributes:
        records: What the optimizer has logged.
    """

    is_sharded = False
    exchange: Exchange | None = None

    def __init__(
        self, cluster: Cluster, method: Method, dtype: Any = None, layers: int = 3
    ) -> None:
        self.cluster, self.gpu, self.records = cluster, cluster.gpu, list[Any]()
        self.model, self.inner = model_and_optimizer(self.gpu, [(256, 256)] * layers, dtype=dtype)
        self.inner.step = self.update
        for parameter in self.model:
            parameter.grad = torch.empty_like(parameter)
        self.stream, self.nccl = Stream(self.gpu), Stream(self.gpu)
        options: dict[str, Any] = {"transport": (transport := cluster.by_node())}
        if self.is_sharded:
            options = {"transport": transport.across, "shards": transport.inside}
        options |= {"model": self.model, "broadcast": False, "total_steps": 100}
        options |= {"engine": _Engine(self.inner, self.hook), "telemetry": self.records.append}
        self.optimizer = ConsensusOptimizer(self.inner, method, **options)

    def hook(self, exchange: Exchange, transport: Transport) -> None:
        self.exchange = exchange

    def passes(self) -> None:
        self.gpu.run(LAYER_SECONDS, self.model)
        started = []
        for number, parameter in enumerate(self.model):
            self.gpu.run(LAYER_SECONDS, [parameter], [flat := parameter.grad.view(-1)])
            if self.exchange is None:
                started.append(self.cluster.nccl(self.nccl, 0.0, writes=[flat]))
            else:
                started.append(self.exchange.start(flat, [Gradient.of(str(number), parameter)]))
        while started:
            started.pop(0).wait()

    def update(self) -> None:
        self.gpu.run(0.0, [p.grad for p in self.model], self.model)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.passes()
            self.optimizer.step()


class FSDP(DDP):
    """It all-gathers on one stream. On another it makes the gradients, and runs their hooks."""

    is_sharded = True

    def hook(self, exchange: Exchange, transport: Transport) -> None:
        self._averager = HookedAverager(self.model, exchange, transport)

    def before_all_gather(self) -> None:
        self.nccl.wait_stream(self.gpu.current_stream())

    def passes(self) -> None:
        self.before_all_gather()
        self.gpu.run(0.0, self.model, stream=self.nccl)
        self.gpu.current_stream().wait_stream(self.nccl)
        loss = torch.zeros((), requires_grad=True)  # on the CPU, so that autograd runs
        loss.register_hook(lambda _: self._backward())
        loss.backward()

    @torch.no_grad()
    def _backward(self) -> None:
        current = self.gpu.current_stream()
        for parameter in reversed(self.model):
            self.gpu.run(LAYER_SECONDS)
            self.stream.wait_stream(current)
            with torch.cuda.stream(self.stream):
                parameter.grad = torch.ones_like(parameter)
                for hook in (parameter._post_accumulate_grad_hooks or {}).values():
                    hook(parameter)
        current.wait_stream(self.stream)


class ZeRO3(DDP):
    """It reduces on a stream of its own, and there looks for an overflow without waiting again.

    It has the names of ZeRO's optimizer, and more buckets than can be in flight.
    """

    stage, overlap_comm, is_sharded = 3, True, True
    averager: ZeROAverager | None = None

    def __init__(self, cluster: Cluster, method: Method, dtype: Any = None) -> None:
        super().__init__(cluster, method, dtype, layers=6)
        self.shards = [torch.zeros_like(p).view(-1) for p in self.model]

    def hook(self, exchange: Exchange, transport: Transport) -> None:
        for number, parameter in enumerate(self.model):
            parameter.ds_id, parameter.ds_numel = number, parameter.numel()
        self.fp16_groups = self.bit16_groups = self.params_in_partition = [list(self.model)]
        self.reduce_and_partition_stream = self.reduction_stream = self.stream
        self.dp_process_group = SimpleNamespace(size=lambda: 1, rank=lambda: 0)
        self.averaged_gradients: dict[int, Any] = {}
        setattr(self, PARTITIONS, ())
        engine = SimpleNamespace(optimizer=self, zero_optimization_stage=lambda: self.stage)
        engine.enable_backward_allreduce, engine.inside_no_sync_ctxt = True, False
        engine.is_gradient_accumulation_boundary = engine.zero_reduce_bucket_size = lambda: 1
        engine.is_deepcompile_active = lambda: False
        self.averager = ZeROAverager(engine, exchange, transport)

    def passes(self) -> None:
        setattr(self, PARTITIONS, self.shards)
        self.gpu.run(LAYER_SECONDS, self.model)
        for parameter, shard in reversed(list(zip(self.model, self.shards, strict=True))):
            self.gpu.run(LAYER_SECONDS, [parameter])
            self.stream.wait_stream(self.gpu.current_stream())
            self.gpu.run(LAYER_SECONDS / 2, writes=[shard], stream=self.stream)
            self.reduced(parameter, shard)
            for hook in (parameter._post_accumulate_grad_hooks or {}).values():
                hook(parameter)
        self.independent_gradient_partition_epilogue()
        if self.averager is not None:  # the script clips the mean
            self.gpu.run(0.0, self.shards, self.shards)

    def reduced(self, parameter: Any, shard: Any) -> None:
        parameter.grad = None

    def independent_gradient_partition_epilogue(self) -> None:
        self.stream.synchronize()
        self.averaged_gradients = {0: list(self.shards)}

    def update(self) -> None:
        if self.averager is not None:
            self.averager.before_update()
        self.gpu.run(0.0, self.shards, stream=self.stream)
        self.gpu.current_stream().wait_stream(self.stream)
        self.gpu.run(0.0, self.shards, self.model)


class ZeRO2(ZeRO3):
    """With ``overlap_comm``, in the last of two micro-batches: ``shards`` has the first one's."""

    stage, first_offset, get_param_id = 2, (0,), staticmethod(id)
    reduce_gradients = reduce_independent_p_g_buckets_and_remove_grads = None  # for stage 1
    use_grad_accum_attribute = False
    params_already_reduced: Any = None
    all_grad_tensors: Any = None

    def passes(self) -> None:
        self.params_already_reduced = dict.fromkeys(map(id, self.model), False)
        self.all_grad_tensors = {0: self.shards}
        super().passes()

    def reduced(self, parameter: Any, shard: Any) -> None:
        self.gpu.run(0.0, writes=[parameter.grad], stream=self.stream)
        self.params_already_reduced[id(parameter)] = True

    def get_param_gradient_attribute(self, parameter: Any) -> Any:
        return parameter.grad.view(-1)

    def independent_gradient_partition_epilogue(self) -> None:
        super().independent_gradient_partition_epilogue()
        self.gpu.run(0.0, [p.grad for p in self.model], self.shards)
