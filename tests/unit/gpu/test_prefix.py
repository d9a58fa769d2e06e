"""On the simulated GPU, the guarantees of ``consensus-opt run --method`` make no host wait.

The same script trains twice: with the hidden optimizer alone, as 0.6.0 has it, and with all hooks
and a supervisor. Autograd does not run on fake GPUs, so kernels stand for the backward pass.
"""

import warnings
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn

from benchmarks.simulated_gpu.cluster import Cluster, Steps, time_host_messages, train
from benchmarks.simulated_gpu.device import DEVICE, SimulatedGPU
from consensus_opt import ConsensusOptimizer, Method, controlled_streaming, dppf
from consensus_opt.backends.route import Route
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.patching import patched
from consensus_opt.prefix.guarantees.norms import NORMS
from consensus_opt.prefix.guarantees.supervisor import Supervisor
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.options import Options
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports import Transport
from tests.support.harness import run_ranks

STEP = 0.1
LATENCY = 0.05
TOLERANCE = STEP / 10
"""The host may lose so much of its lead, to the launches of the checks."""
STEPS = 16
"""They hold several rounds, reports and messages with statistics."""
METHODS = {"streaming": controlled_streaming(share=0.25), "DPPF": dppf()}


class Run(NamedTuple):
    """What the steps did, and by how many seconds the host was ahead of the GPU before each.

    That lead also shows a wait for a thread which waits for the GPU.
    """

    steps: Steps
    leads: list[float]


class Model(nn.Module):
    """Has running statistics, other buffers, and a parameter that the optimizer does not hold."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 96), nn.BatchNorm1d(96), nn.Linear(96, 7))
        self.scale = nn.Parameter(torch.empty(7))
        self.register_buffer("mask", torch.empty(100, 100, dtype=torch.bool))
        self.register_buffer("offset", torch.empty(7))

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            return self.layers(x) * self.scale + self.offset


class RouteOfDDP(Route):
    averages_whole_model = True

    def broadcasts_buffers(self) -> bool:
        return True


class EngineOfDDP(Engine):
    def route(self, transport: Transport) -> Route:
        return RouteOfDDP(transport)


def connect(gpu: SimulatedGPU) -> TorchTransport:
    transport = TorchTransport(None, 60)
    time_host_messages(gpu, transport, LATENCY)
    vars(transport)["start_sum"] = lambda own: transport.start_gather(
        own, own.new_empty(transport.size, len(own))
    )  # so that it takes time too
    return transport


def train_script(cluster: Cluster, method: Method, is_supervised: bool) -> Run:
    gpu = cluster.gpu
    model = Model().to(DEVICE)
    inputs = torch.empty(8, 64, device=DEVICE)
    inner = torch.optim.SGD(model.layers.parameters(), lr=0.01, momentum=0.9)
    options = {"transport": cluster.by_node(), "engine": EngineOfDDP(inner), "broadcast": False}
    optimizer = ConsensusOptimizer(inner, method, model=model, **options)
    job = PrefixedJob(Options("", method, 8, total_steps=1000, records=None))

    def backward() -> None:
        for parameter in model.parameters():
            parameter.grad = torch.empty_like(parameter)
        gpu.run(STEP, model.parameters(), [each.grad for each in model.parameters()])

    leads = []

    def passes() -> None:
        leads.append(gpu.compute_stream.time - gpu.host.time)
        model(inputs)
        job.script.backward(backward)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    if is_supervised:
        job.script.install()
        job.follow(optimizer, partial(connect, gpu))
        assert job.followers[optimizer]().supervisor is not None
    else:
        job.training.follow(optimizer)
    steps = train(gpu, passes, [optimizer], warm_up=8, steps=STEPS)
    return Run(steps, leads[-STEPS:])


def both_ways(_: int) -> dict[tuple[str, bool], Run]:
    cluster = Cluster(SimulatedGPU())
    NORMS.install()
    vars(torch.cuda)["mem_get_info"] = lambda _: (1 << 36, 1 << 36)
    warnings.filterwarnings("ignore", ".*identical gradients")  # the peers echo this rank
    found = {
        (name, is_supervised): train_script(cluster, method, is_supervised)
        for is_supervised in (False, True)  # the hooks stay
        for name, method in METHODS.items()
    }
    report = Supervisor._report
    with patched(Supervisor, _report=lambda self, waits: report(self, waits=True)):
        found["awaited reports", True] = train_script(cluster, METHODS["streaming"], True)
    return found


@pytest.fixture(scope="module")
def runs() -> Any:
    return run_ranks(1, both_ways, timeout=200)[0]


@pytest.mark.parametrize("name", METHODS)
def test_a_healthy_step_gains_no_host_wait(runs: Any, name: str) -> None:
    before, now = runs[name, False], runs[name, True]
    for kind in "host wait", "blocking copy", "NCCL call":
        assert now.steps.counts(kind, "training") == before.steps.counts(kind, "training"), kind
    assert not now.steps.races
    assert now.steps.seconds < 1.01 * before.steps.seconds
    assert lost_lead(before, now) < TOLERANCE


def test_a_wait_for_the_thread_of_the_reports_would_be_found(runs: Any) -> None:
    assert lost_lead(runs["streaming", False], runs["awaited reports", True]) > TOLERANCE


def lost_lead(before: Run, now: Run) -> float:
    return max(then - lead for then, lead in zip(before.leads, now.leads, strict=True))
