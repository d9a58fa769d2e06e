"""What a step costs on the simulated GPU, as rank 3 of nodes with 8 GPUs behind 2.9 Gbit/s.

Times are simulated, and so exact. A round of ``streaming()`` for GPT-2 takes 393 ms with latency.
"""

import gc
import math
from collections.abc import Sequence
from functools import partial
from itertools import product
from typing import Any

import pytest
import torch

from benchmarks.common.shapes import Shapes, gpt2, resnet50, values, vit_b
from consensus_opt import (
    ConsensusOptimizer,
    Method,
    consensus_control,
    controlled_streaming,
    dppf,
    gossip_sgd,
    local_sgd,
    streaming,
)
from consensus_opt.backends.base import HostStaging
from tests.support.harness import run_ranks
from tests.support.shared_jobs import needs, selected
from tests.support.simulated_gpu.cluster import (
    LATENCY,
    NVLINK,
    PCIE,
    Cluster,
    Steps,
    model_and_optimizer,
    time_host_messages,
    train,
)
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Stream

STEP = 0.4
SMALL: Shapes = [(96, 64), (96,), (33, 7)]
FAR_PARAMS, FAR_BANDWIDTH, FAR_LATENCY = 1 << 20, 1e5, 0.2
"""A quarter of so many parameters fills the link for less than a step, but arrives after it."""
SHARDED_PARAMS = 6 * 10**9
SHARDED = {
    "hidden": (0.0625, 1e-4),
    "too large": (0.25, 1e-4),
    "far": (0.125, 0.05),
    "blocking": (2, 1e-4),
}
"""The share of that model in a round, and the latency. The whole model takes 2.2 to 3.8 s."""
METHODS: dict[str, tuple[Method, int]] = {
    "local_sgd": (local_sgd(2), 1),
    "gossip": (gossip_sgd("ring", 2), 1),
    "dppf": (dppf(2), 2),
    "paper": (dppf(2, lam=0.001), 2),
    "control": (consensus_control("ring", period=2, during=(0.0, 1.0)), 2),
    "quasi_global": (local_sgd(2, state="quasi_global"), 1),
    "int8": (local_sgd(2, compress="int8"), 1),
    "int8, overlap": (local_sgd(2, compress="int8", overlap=True), 1),
    "bf16, delay": (gossip_sgd("ring", 2, compress="bf16", delay=2), 1),
}
"""The host waits that a round may have; one is the check for NaN."""
STREAMED = {
    "streamed": streaming(),
    "streamed in one bit": controlled_streaming(share=0.25),
    "blocking in one bit": controlled_streaming(share=2),
    "overlap": local_sgd(2, overlap=True),
    "delay": local_sgd(2, delay=2),
}


class Job(Cluster):
    """The passes of DDP and FSDP, as kernels and NCCL calls, around real optimizers."""

    def __init__(self, nodes: int = 2, backend: str = "like_nccl") -> None:
        super().__init__(SimulatedGPU(), nodes, backend, 2.9e9 / 8)
        self.theirs, self.parameters = Stream(self.gpu), list[Any]()
        self.dtype = torch.float32

    def wrap(self, shapes: Shapes, method: Method, kind: Any = None, **options: Any) -> Any:
        model, inner = model_and_optimizer(self.gpu, shapes, kind or torch.optim.AdamW, self.dtype)
        self.parameters = [*model]
        options = {"broadcast": False, "total_steps": 100} | options
        options["transport"] = options.get("transport") or self.by_node()
        return ConsensusOptimizer(inner, method, model=model, **options)

    def ddp(self, all_reduce: float = 0.005) -> None:
        """Twelve buckets are averaged inside the node during the backward pass."""
        self.gpu.run(STEP / 3, self.parameters)
        for _ in range(12):
            self.gpu.run(STEP / 18)
            work = self.nccl(self.theirs, all_reduce / 12)
        work.wait()

    def sam(self) -> None:
        """The usual SAM optimizer gives each parameter new memory in each step."""
        self.ddp()
        for parameter in self.parameters:
            parameter.data = parameter.data.clone()
            vars(parameter).pop("memory", None)  # by which the simulation knows the old one

    def fsdp(self) -> None:
        """Parameters are gathered before anything is computed."""
        self.nccl(self.theirs, 1e-4, self.parameters).wait()
        self.gpu.run(STEP)

    def stream(self, shapes: Shapes, **options: Any) -> Steps:
        return train(self.gpu, self.ddp, [self.wrap(shapes, streaming(), **options)])

    def far(self) -> dict[str, Steps]:
        found = {}
        for delay in 1, 2:
            optimizer = self.wrap([(FAR_PARAMS,)], controlled_streaming(share=0.25, delay=delay))
            self.set_speed(optimizer.transport.across, FAR_BANDWIDTH / 8, FAR_LATENCY)
            name = f"{optimizer.transport.size} far nodes, delay={delay}"
            found[name] = train(self.gpu, self.ddp, [optimizer], warm_up=5)
        return found

    def sharded(self) -> dict[str, Steps]:
        found = {}
        for name, (share, latency) in SHARDED.items():
            inside, across = self.transports()
            self.set_speed(across, self.bandwidth / 8, latency)
            time_host_messages(self.gpu, across, 2 * latency, self.bandwidth / 8)
            method, shapes = controlled_streaming(share=share), [(SHARDED_PARAMS // 8,)]
            optimizer = self.wrap(shapes, method, transport=across, shards=inside)
            steps = train(self.gpu, self.fsdp, [optimizer], warm_up=5)
            found[f"sharded on {across.size} nodes, {name}"] = steps
        return found

    def in_each_dtype(self, dtypes: Sequence[torch.dtype]) -> dict[str, Steps]:
        """Train small models, and free each optimizer while its last round is in flight."""
        found, methods = {}, {name: method for name, (method, _) in METHODS.items()} | STREAMED
        for self.dtype, (name, method) in product(dtypes, methods.items()):
            optimizer = self.wrap(SMALL, method, partial(torch.optim.SGD, momentum=0.9))
            for parameter in self.parameters:
                parameter.grad = torch.empty_like(parameter)
            steps = train(self.gpu, self.ddp, [optimizer])
            self.ddp()
            optimizer.step()
            size = optimizer.transport.size
            del optimizer
            self.gpu.run_threads()
            gc.collect()
            self.ddp()
            steps.races |= self.gpu.races
            found[f"{name} in {self.dtype} on {size} nodes"] = steps
        return found


def two_nodes(_: int) -> dict[str, Steps]:
    job = Job()
    gpu, found = job.gpu, {"ResNet-50": job.stream(resnet50())}
    on_pcie = partial(job.ddp, 0.12)
    optimizer = job.wrap(gpt2(), streaming())
    found["DDP on NVLink"] = train(gpu, job.ddp, [optimizer])
    found["DDP on PCIe"] = train(gpu, on_pcie, [optimizer], warm_up=1)
    job.set_speed(optimizer.transport.inside, PCIE)
    found["all on PCIe"] = train(gpu, on_pcie, [optimizer], warm_up=1)
    inside, across = job.transports()
    shards: Shapes = [(values(gpt2()) // 8 // 12,)] * 12
    optimizer = job.wrap(shards, streaming(), transport=across, shards=inside)
    found["FSDP2"] = train(gpu, job.fsdp, [optimizer])
    matrices = [shape for shape in gpt2()[2:] if len(shape) == 2]
    both = [job.wrap(shapes, streaming()) for shapes in (matrices, gpt2()[:2])]
    for each in both:  # their rounds run one after the other, and each pays its latency
        job.set_speed(each.transport.across, job.bandwidth / 8, LATENCY / 2)
    found["two optimizers"] = train(gpu, job.ddp, both)
    delayed = job.wrap([(math.prod(shape),) for shape in shards] * 8, local_sgd(4, delay=4))
    found["delay=4"] = train(gpu, job.ddp, [delayed], warm_up=8, steps=4)
    optimizer = job.wrap(SMALL, streaming())
    for _ in range(3):
        optimizer.add_param_group({"params": [torch.nn.Parameter(torch.empty(8, device=DEVICE))]})
    for group in optimizer.param_groups:
        group["lr"], *group["betas"] = (torch.empty((), device=DEVICE) for _ in range(3))
    found["tensor settings"] = train(gpu, job.ddp, [optimizer])
    optimizer = job.wrap([*SMALL, *[(4096, 4096)] * 8], controlled_streaming(share=0.25))
    for parameter in job.parameters[len(SMALL) :]:
        parameter.requires_grad_(False)
    found["frozen base"] = train(gpu, job.ddp, [optimizer], warm_up=4, steps=31)
    optimizer = job.wrap(resnet50(), controlled_streaming(share=2))
    found["two exchanges"] = train(gpu, job.ddp, [optimizer], warm_up=2, steps=1)
    return found | job.far() | job.sharded() | job.in_each_dtype([torch.float16])


def four_nodes(_: int) -> dict[str, Steps]:
    job, sgd = Job(4), partial(torch.optim.SGD, momentum=0.9)
    found = {"ResNet-50 on 4 nodes": job.stream(resnet50()), **job.far(), **job.sharded()}
    for share in 0.25, 2:
        optimizer = job.wrap([(2000, 2048), *SMALL], controlled_streaming(share=share))
        found[f"one bit, share {share}"] = train(job.gpu, job.ddp, [optimizer], warm_up=4)
    optimizer = job.wrap([(2000, 2048), *SMALL], controlled_streaming(share=0.25))
    found["new memory"] = train(job.gpu, job.sam, [optimizer], warm_up=4)
    job.gpu.has_kernels = False
    optimizer = job.wrap([(2000, 2048), *SMALL], controlled_streaming(share=0.25))
    found["one bit, no kernels"] = train(job.gpu, job.ddp, [optimizer], warm_up=4)
    for name, (method, _) in METHODS.items():
        optimizer = job.wrap(SMALL, method, sgd)
        for parameter in job.parameters:
            parameter.grad = torch.empty_like(parameter)
        found[name] = train(job.gpu, job.ddp, [optimizer], warm_up=6)
    job.gpu.has_kernels = True
    return found | job.in_each_dtype([torch.float32, torch.bfloat16])


def eight_nodes(_: int) -> dict[str, Steps]:
    return Job(8).sharded()


def over_gloo(_: int) -> dict[str, Steps]:
    job = Job(backend="like_gloo")
    return {"gloo": job.stream(resnet50())}


def of_low_rank(nodes: int, _: int) -> dict[str, Steps]:
    job = Job(nodes)
    optimizer = job.wrap(vit_b(), controlled_streaming(compress="low_rank", share=1 / 16))
    return {f"low rank on {nodes} nodes": train(job.gpu, job.ddp, [optimizer], steps=1)}


def with_faults(_: int) -> dict[str, Any]:
    job, found = Job(), dict[str, Any]()
    try:
        torch.cat([torch.empty(0), torch.empty(3, device=DEVICE)])
    except RuntimeError as error:
        found["device"] = str(error)
    tensor = torch.empty(8, device=DEVICE)
    vars(job.gpu.compute_stream)["synchronize"] = lambda: None
    HostStaging([tensor], [], lambda _: True)[tensor].sum()
    found["host"], job.gpu.races = job.gpu.races, set()
    vars(job.gpu.compute_stream)["wait_event"] = lambda _: None
    return found | {"stream": job.stream(SMALL).races}


CLUSTERS: dict[object, Any] = {2: two_nodes, 4: four_nodes, 8: eight_nodes, "gloo": over_gloo}
CLUSTERS |= {f"low rank on {nodes} nodes": partial(of_low_rank, nodes) for nodes in (2, 4)}
"""Each simulation is one check, because its trainings follow each other on one simulated GPU."""


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> dict[str, Steps]:
    clusters = selected(request, CLUSTERS, "nodes")
    jobs = (run_ranks(1, CLUSTERS[each], timeout=300)[0] for each in clusters)
    return {name: steps for job in jobs for name, steps in job.items()}


NO_WAIT = {"host wait": 0, "blocking message": 0}
"""These two count in the training thread, and all other kinds in all threads."""
SEARCHES = 4 * 4
"""Bytes for a value: a step reads x for NaN in each of two exchanges, and twice for writes."""
LOW_RANK = NO_WAIT | {"launch": 900, "byte": 135 * values(vit_b()), "seconds": 0.41}
BUDGETS: dict[str, tuple[object, dict[str, float]]] = {
    "ResNet-50": (2, NO_WAIT | {"NCCL call": 2, "launch": 50}),
    "ResNet-50 on 4 nodes": (4, NO_WAIT | {"NCCL call": 3, "launch": 50}),
    "two exchanges": (
        2,
        {"NCCL call": 4, "launch": 2 * 30, "byte": (2 * 26 + SEARCHES) * values(resnet50())},
    ),
    "one bit, share 0.25": (4, NO_WAIT | {"NCCL call": 3, "launch": 42, "seconds": 0.41}),
    "one bit, no kernels": (4, NO_WAIT | {"launch": 200, "seconds": 0.41}),
    "low rank on 2 nodes": ("low rank on 2 nodes", LOW_RANK),
    "low rank on 4 nodes": ("low rank on 4 nodes", LOW_RANK),
    "DDP on NVLink": (2, {"seconds": 0.42}),
    "DDP on PCIe": (2, {"seconds": 0.42}),
    "FSDP2": (2, {"seconds": 0.42}),
    "two optimizers": (2, {"seconds": 0.42}),
    "delay=4": (2, {"seconds": 0.42}),
    "gloo": ("gloo", NO_WAIT | {"blocking copy": 0, "seconds": 0.42}),
    "new memory": (4, NO_WAIT),
    "tensor settings": (2, {"host wait": 1}),
    "frozen base": (2, {"host wait": 0, "blocking copy": 0, "NCCL call": 2, "seconds": 0.41}),
}
"""For each training its cluster, and the most that a step may take of each kind."""


@pytest.mark.parametrize("name", BUDGETS)
@needs(lambda name: BUDGETS[name][0])
def test_a_streamed_step_keeps_its_budget(runs: dict[str, Steps], name: str) -> None:
    steps, (_, budget) = runs[name], BUDGETS[name]
    for kind, most in budget.items():
        if kind == "seconds":
            assert STEP <= steps.seconds <= most
        else:
            assert steps.most(kind, "training" if kind in NO_WAIT else None) <= most, kind
    if "NCCL call" in budget:
        assert steps.most("NCCL call") > 0
        assert steps.most("unaligned message") == 0


def _on_link(signs: float, nodes: int, bandwidth: float) -> float:
    return 2 * (nodes - 1) / nodes * signs * 1.06 / 8 / bandwidth


@pytest.mark.parametrize("delay", [1, 2])
@pytest.mark.parametrize("nodes", [2, 4])
def test_under_nccl_delay_hides_no_latency(runs: dict[str, Steps], nodes: int, delay: int) -> None:
    crossings = 1 if nodes == 2 else 2  # to the owners of the slices, and back
    planned = _on_link(FAR_PARAMS / 4, nodes, FAR_BANDWIDTH) + crossings * FAR_LATENCY
    assert planned > 1.3 * STEP
    seconds = runs[f"{nodes} far nodes, delay={delay}"].seconds
    assert STEP <= seconds <= 1.02 * planned
    if delay == 1:  # the round takes longer than the one step that could hide it
        assert seconds >= 0.98 * planned


@pytest.mark.parametrize("name", SHARDED)
@pytest.mark.parametrize("nodes", [2, 4, 8])
def test_the_steps_of_a_sharded_model_follow_from_its_bytes(
    runs: dict[str, Steps], nodes: int, name: str
) -> None:
    share, latency = SHARDED[name]
    sending = _on_link(share * SHARDED_PARAMS, nodes, 2.9e9 / 8)
    sending += latency if nodes == 2 else 2 * latency  # NCCL's one way, or a round trip of gloo
    kernels = (12 + 26 * share) * SHARDED_PARAMS / 8 / 1.5e12  # the bytes that they move
    planned = kernels + (max(STEP, sending) if share < 1 else STEP + sending)
    assert runs[f"sharded on {nodes} nodes, {name}"].seconds == pytest.approx(planned, rel=0.05)


@pytest.mark.parametrize(("nodes", "calls"), [(2, 1), (4, 0), (8, 0)])
def test_a_sharded_models_round_in_two_phases_avoids_nccl_and_is_hidden(
    runs: dict[str, Steps], nodes: int, calls: int
) -> None:
    steps = runs[f"sharded on {nodes} nodes, hidden"]
    assert steps.most("NCCL call") == calls  # 1 or 0: whether the round uses NCCL at all
    assert steps.most("host wait", "training") == 0
    assert STEP <= steps.seconds <= 0.41


@needs(2)
def test_only_the_all_gather_inside_a_node_is_exposed(runs: dict[str, Steps]) -> None:
    gathered = 7 / 8 * values(gpt2())  # bytes: half of the model in half precision
    slower = runs["all on PCIe"].seconds - runs["DDP on PCIe"].seconds
    assert slower <= 1.01 * (gathered / PCIE - gathered / NVLINK)


@pytest.mark.parametrize("name", METHODS)
@needs(4)
def test_only_a_round_makes_the_host_wait(runs: dict[str, Steps], name: str) -> None:
    without, with_round = sorted(runs[name].counts("host wait", "training"))
    assert (without, with_round) <= (0, METHODS[name][1])


@pytest.mark.parametrize("name", ["local_sgd", "gossip", "dppf"])
@needs(4)
def test_a_step_without_a_round_launches_nothing(runs: dict[str, Steps], name: str) -> None:
    assert runs[name].counts("launch")[0] == 0


@needs(*CLUSTERS)
def test_streams_never_race_and_threads_keep_to_their_own(runs: dict[str, Steps]) -> None:
    for name, steps in runs.items():
        assert not steps.races, name
        assert steps.selected == {DEVICE.index}, name
        assert steps.most("use of the compute stream") == 0, name


def test_the_simulation_notices_removed_waits_and_a_wrong_device() -> None:
    (found,) = run_ranks(1, with_faults)
    assert "cpu" in found["device"]
    assert "cuda:3" in found["device"]
    assert found["host"]
    assert any(line.startswith("write_back.py") for line in found["stream"])
