"""SyncBatchNorm on two nodes of two real ranks, behind a link whose calls are delayed.

torch's layer refuses CPUs. So its ``forward`` is replaced here by the same formula in plain
operations, over the group that torch would use. Its GPU kernels do not run in these tests.
"""

import copy
import pickle
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import batch_norm
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

from consensus_opt import ConsensusOptimizer, QuantizedState, quantized_gradients, quantized_hook
from consensus_opt.backends.sync_batch_norm import MIN_NODE_BATCH, PASSES
from consensus_opt.log import LOG
from consensus_opt.patching import patched
from tests.support.four_workers import of_all
from tests.support.launchers import Checks
from tests.support.shared_jobs import run_selected

CHECKS = Checks()
ENOUGH = MIN_NODE_BATCH // 2


def forward_on_cpu(layer: Any, x: Tensor) -> Tensor:
    """Normalize all ranks' samples together; gradients do not flow to the other ranks' ones."""
    statistics = layer.running_mean, layer.running_var, layer.weight, layer.bias
    if not layer.training:
        return batch_norm(x, *statistics)
    group: Any = layer.process_group or dist.group.WORLD
    rows = [torch.empty_like(x) for _ in range(group.size())]
    dist.all_gather(rows, x.detach(), group=group)
    rows[group.rank()] = x
    return batch_norm(torch.cat(rows), *statistics, training=True).split(len(x))[group.rank()]


@cache
def allow_cpus() -> None:
    mock.patch.object(nn.SyncBatchNorm, "forward", forward_on_cpu).start()
    mock.patch.object(DDP, "_passing_sync_batchnorm_handle").start()


@contextmanager
def slow_link() -> Iterator[None]:
    def delayed(rows: list[Tensor], own: Tensor, group: Any = None) -> None:
        time.sleep(0.15 * (len(rows) == 4))
        gather(rows, own, group=group)

    gather = dist.all_gather
    with patched(dist, all_gather=delayed):
        yield


class Checkpointed(nn.Sequential):
    is_reentrant: bool | None = None

    def forward(self, input: Tensor) -> Any:
        if self.is_reentrant is None:
            return super().forward(input)
        x = input.clone().requires_grad_()
        return checkpoint(super().forward, x, use_reentrant=self.is_reentrant)


class Job:
    """Each rank's samples have a mean of their own, so an output shows whose statistics it had."""

    def __init__(self, batch: int = ENOUGH, group: Any = None, has_hook: bool = False) -> None:
        allow_cpus()
        self.layer = nn.SyncBatchNorm(3, process_group=group)
        self.model = Checkpointed(self.layer)
        self.ddp = DDP(self.model, forward_sync_buffers=False)
        self.optimizer: Any = torch.optim.SGD(self.model.parameters(), 0.0)
        if has_hook:
            self.ddp.register_comm_hook(QuantizedState(replica_size=2), quantized_hook)
        else:
            wrap = partial(ConsensusOptimizer, model=self.ddp, replica_size=2)
            self.optimizer = wrap(self.optimizer, quantized_gradients())
        noise = torch.randn(4, batch, 3, generator=torch.Generator().manual_seed(0))
        self.samples = noise + torch.arange(4.0).view(4, 1, 1)
        self.own = self.samples[dist.get_rank()]
        self.node = self.samples.chunk(2)[dist.get_rank() // 2]

    def step(self, seconds: float = 0.0) -> Tensor:
        time.sleep(seconds)
        output: Tensor = self.ddp(self.own)
        output.square().mean().backward()
        self.optimizer.step()
        return output.detach()

    def decide(self, seconds: float = 0.0) -> list[str]:
        """Train until the ranks have decided, and return this rank's lines about that."""
        with mock.patch.object(LOG, "log") as log:
            for _ in range(PASSES):
                self.step(seconds)
        lines = (str(call.args[-1]) for call in log.call_args_list)
        return [each for each in lines if "SyncBatchNorm" in each]

    def assert_normalized_by(self, samples: Tensor, output: Tensor) -> None:
        variance, mean = torch.var_mean(samples, (0, 1), correction=0)
        torch.testing.assert_close(output, (self.own - mean) / (variance + self.layer.eps).sqrt())

    def assert_evaluations_agree(self) -> None:
        output = copy.deepcopy(self.model).eval()(torch.eye(3)).detach().flatten()
        assert (of_all(output) == output).all()


@CHECKS.add
def behind_a_slow_link_it_stays_in_its_node_and_all_ranks_evaluate_alike(rank: int) -> None:
    for job in Job(), Job(has_hook=True):
        with slow_link():
            lines = job.decide()
        assert len(lines) == (rank == 0)
        assert all(f"from the {MIN_NODE_BATCH} samples of its node" in each for each in lines)
        job.layer.reset_running_stats()
        job.assert_normalized_by(job.node, job.step())
        job.assert_evaluations_agree()
        torch.testing.assert_close(job.layer.running_mean, 0.1 * job.samples.mean((0, 1)))
        with job.ddp.no_sync():
            job.ddp(job.own).sum().backward()
        job.step()
        job.assert_evaluations_agree()


@CHECKS.add
def passes_without_gradients_and_copies_span_the_job_but_checkpoints_do_not(rank: int) -> None:
    job = Job()
    with slow_link():
        job.decide()
    for mode in torch.no_grad, torch.inference_mode:
        with mode():
            job.assert_normalized_by(job.samples, job.model(job.own))
        job.assert_evaluations_agree()
    twin = pickle.loads(pickle.dumps(job.layer))
    job.assert_normalized_by(job.samples, twin(job.own).detach())
    for is_reentrant in True, False:
        job.model.is_reentrant = is_reentrant
        job.assert_normalized_by(job.node, job.step())
        job.assert_evaluations_agree()


@CHECKS.add
def it_spans_the_job_where_the_link_allows_that(rank: int) -> None:
    job = Job()
    assert not job.decide(seconds=1.0)
    job.assert_normalized_by(job.samples, job.step())


@CHECKS.add
def it_spans_the_job_if_a_node_has_too_few_samples(rank: int) -> None:
    job = Job(ENOUGH - 1)
    with slow_link():
        lines = job.decide()
    assert ["It goes on doing so" in each for each in lines] == [True] * (rank == 0)
    job.assert_normalized_by(job.samples, job.step())


@CHECKS.add
def a_group_of_the_script_stays(rank: int) -> None:
    job = Job(group=dist.group.WORLD)
    with slow_link():
        assert not job.decide()
    job.assert_normalized_by(job.samples, job.step())


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS)


@pytest.mark.parametrize("name", CHECKS)
def test_on_every_rank(ranks: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for passed, trace in (found[name] for found in ranks):
        assert passed, trace
