"""DDP's broadcast of buffers when it is needed, against plain DDP on three ranks."""

import copy
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    PeerError,
    QuantizedState,
    quantized_gradients,
    quantized_hook,
)
from consensus_opt.backends.ddp_buffers import broadcast_when_needed
from tests.support.harness import run_ranks_loosely
from tests.support.launchers import Checks
from tests.support.shared_jobs import run_selected

CHECKS = Checks()
type Write = Callable[[Any, Tensor], object]


class Shift(nn.Module):
    """Adds a buffer, which ``write`` may change after each training pass."""

    def __init__(self, write: Write | None) -> None:
        super().__init__()
        self.write = write
        self.passes = 0
        self.register_buffer("shift", torch.ones(4))
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool))
        self.register_buffer("nothing", torch.ones(0))

    def forward(self, x: Tensor) -> Tensor:
        result = x + self.get_buffer("shift")
        if self.training and self.write is not None:
            self.passes += 1
            self.write(self, x.detach().mean(0))
        return result


class CountingDDP(DDP):
    broadcasts = 0

    def _default_broadcast_coalesced(self, *args: Any, **kwargs: Any) -> None:
        self.broadcasts += 1
        super()._default_broadcast_coalesced(*args, **kwargs)


class Job:
    """A model in DDP, with all outputs that it has given."""

    def __init__(self, write: Write | None = None) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), Shift(write), nn.Tanh())
        self.ddp = CountingDDP(self.model)
        self.forward: Any = self.ddp
        self.optimizer: Any = torch.optim.SGD(self.model.parameters(), 0.1)
        self.outputs: list[Tensor] = []
        self._data = torch.Generator().manual_seed(dist.get_rank())

    def backward(self) -> None:
        output = self.forward(torch.randn(8, 4, generator=self._data))
        self.outputs.append(output.detach())
        output.square().mean().backward()

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.backward()
            self.optimizer.step()

    def evaluate(self, mode: Any = torch.no_grad) -> None:
        self.ddp.eval()
        with mode():
            self.outputs += [self.forward(torch.eye(4) * scale) for scale in (1, 2)]
        self.ddp.train()


class Pair(NamedTuple):
    plain: Job
    ours: Job


def run_both(script: Callable[[Job], object], write: Write | None = None) -> Pair:
    pair = Pair(Job(write), Job(write))
    broadcast_when_needed(pair.ours.ddp)
    for job in pair:
        script(job)
    return pair


def assert_like_plain(script: Callable[[Job], object], write: Write | None = None) -> Pair:
    pair = run_both(script, write)
    torch.testing.assert_close(pair.ours.outputs, pair.plain.outputs, rtol=0, atol=0)
    return pair


def two_epochs(job: Job) -> None:
    job.train(6)
    job.evaluate()
    job.train(6)
    job.evaluate(torch.inference_mode)


def assert_same_on_all_ranks(values: Tensor) -> None:
    dist.broadcast(first := values.clone(), 0)
    assert torch.equal(values, first)


@CHECKS.add
def training_skips_the_broadcast_and_evaluations_get_the_statistics_of_rank_0(rank: int) -> None:
    plain, ours = assert_like_plain(two_epochs)
    assert plain.ddp.broadcasts == 13
    assert ours.ddp.broadcasts == 5  # two at the start, the evaluations, and one after the first
    ours.train(2)
    before = ours.ddp.broadcasts
    broadcast_when_needed(ours.ddp)
    ours.train(40)
    assert ours.ddp.broadcasts == before


@CHECKS.add
def a_training_pass_does_not_wait_for_the_other_ranks(rank: int) -> None:
    job = Job()
    broadcast_when_needed(job.ddp)
    job.train(4)
    if rank > 0:
        dist.recv(torch.zeros(1), rank - 1)  # the earlier rank has finished its forward pass
    output = job.ddp(torch.randn(8, 4))
    if rank < 2:
        dist.send(torch.zeros(1), rank + 1)
    output.sum().backward()


@CHECKS.add
def buffers_that_learn_are_those_of_rank_0_in_each_pass(rank: int) -> None:
    assert_like_plain(two_epochs, lambda m, mean: m.shift.lerp_(mean + rank, 0.5))
    assert_like_plain(two_epochs, lambda m, mean: m.shift.data.lerp_(mean + rank, 0.5))
    assert_like_plain(two_epochs, lambda m, mean: setattr(m, "shift", m.shift / 2 + rank))


@CHECKS.add
def a_buffer_that_is_written_once_is_broadcast_in_the_next_pass(rank: int) -> None:
    _, ours = assert_like_plain(two_epochs, lambda m, _: m.passes == 4 and m.shift.add_(rank))
    assert ours.ddp.broadcasts == 7


@CHECKS.add
def a_write_of_one_rank_arrives_one_pass_later(rank: int) -> None:
    job = Job(lambda m, _: m.passes == 4 and rank == 0 and m.shift.fill_(7))
    broadcast_when_needed(job.ddp)
    job.train(6)
    assert job.model[2].shift.tolist() == [7] * 4


@CHECKS.add
def writes_through_data_that_begin_late_are_found(rank: int) -> None:
    job = Job(lambda m, _: m.passes > 10 and m.shift.data.add_(rank))
    broadcast_when_needed(job.ddp)
    job.train(40)
    for _ in range(3):
        job.train(1)
        assert job.model[2].shift.tolist() == [1 + rank] * 4


@CHECKS.add
def a_layer_that_is_frozen_in_training_gets_the_statistics_of_rank_0(rank: int) -> None:
    def script(job: Job) -> None:
        for trains in True, False, True, False:
            job.model[1].train(trains)
            job.train(5)

    _, ours = assert_like_plain(script)
    assert ours.ddp.broadcasts == 6


@CHECKS.add
def rank_0_may_evaluate_alone_through_the_wrapper(rank: int) -> None:
    def script(job: Job) -> None:
        for steps in 2, 4, 1, 2:  # DDP's second pass also broadcasts its buckets' order
            job.train(steps)
            if rank == 0:
                job.evaluate()
        job.train(4)
        job.evaluate()

    assert_like_plain(script)


@CHECKS.add
def gradients_may_be_accumulated_and_the_model_compiled(rank: int) -> None:
    def script(job: Job) -> None:
        job.forward = torch.compile(job.ddp, backend="eager")
        for _ in range(6):
            with job.ddp.no_sync():
                job.backward()
            job.train(1)
        job.evaluate()

    _, ours = assert_like_plain(script)
    assert ours.ddp.broadcasts == 3


@CHECKS.add
def join_and_a_hook_for_the_buffers_keep_their_effect(rank: int) -> None:
    def uneven(job: Job) -> None:
        job.train(4)
        job.evaluate()  # in join() the last rank's statistics count, so let them begin alike
        with job.ddp.join():
            job.train(2 + 2 * rank)
        job.evaluate()

    def with_hook(job: Job) -> None:
        def add_one(state: None, buffers: dict[str, Tensor]) -> None:
            buffers["2.shift"].data.add_(1)

        job.train(4)
        job.ddp._register_buffer_comm_hook(None, add_one)
        job.train(6)

    assert_like_plain(uneven)
    assert_like_plain(with_hook)


@CHECKS.add
def a_copy_is_a_plain_ddp(rank: int) -> None:
    plain, ours = run_both(lambda job: job.train(4))
    assert vars(ours.ddp).keys() == vars(plain.ddp).keys()
    assert b"consensus_opt" not in pickle.dumps(ours.ddp)
    twin = copy.deepcopy(ours.ddp)
    for _ in range(4):
        twin(torch.randn(8, 4)).sum().backward()
    assert twin.broadcasts == ours.ddp.broadcasts + 4


@CHECKS.add
def a_ddp_over_a_part_of_the_job_is_left_alone(rank: int) -> None:
    group = dist.new_group([0, 1])
    if rank < 2:
        ddp = CountingDDP(nn.BatchNorm1d(4), process_group=group)
        broadcast_when_needed(ddp)
        for _ in range(5):
            ddp(torch.randn(8, 4)).sum().backward()
        assert ddp.broadcasts == 5


@CHECKS.add
def the_wrapper_and_the_hook_skip_it(rank: int) -> None:
    wrapped, hooked = Job(), Job()
    method = quantized_gradients()
    wrapped.optimizer = ConsensusOptimizer(wrapped.optimizer, method, model=wrapped.ddp)
    hooked.ddp.register_comm_hook(QuantizedState(), quantized_hook)
    for job in wrapped, hooked:
        job.train(3)
        before = job.ddp.broadcasts
        job.train(5)
        assert job.ddp.broadcasts == before
        job.evaluate(nullcontext)
        assert_same_on_all_ranks(job.outputs[-1].detach())


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> Any:
    return run_selected(request, 3, CHECKS)


@pytest.mark.parametrize("name", CHECKS)
def test_buffers(results: Any, name: str) -> None:
    for has_passed, error in (each[name] for each in results):
        assert has_passed, error


def _lose_a_rank(rank: int) -> Any:
    job = Job()
    broadcast_when_needed(job.ddp)
    job.train(4)
    dist.barrier()
    if rank == 1:
        os._exit(1)
    with pytest.raises(PeerError) as raised:
        job.evaluate()
    return raised.value.ranks


def test_a_lost_rank_ends_the_wait() -> None:
    assert run_ranks_loosely(2, _lose_a_rank, lost=[1])[0] == (1,)


_LEAVES_A_MESSAGE = """
import sys, torch, torch.distributed as dist
from consensus_opt.backends.ddp_buffers import broadcast_when_needed

rank, folder = int(sys.argv[1]), sys.argv[2]
for attempt in range(2):
    dist.init_process_group("gloo", f"file://{folder}/{attempt}", rank=rank, world_size=2)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(4))
    broadcast_when_needed(ddp)
    for _ in range(4):
        ddp(torch.randn(8, 4)).sum().backward()
    dist.barrier()
    if rank == attempt:
        ddp(torch.randn(8, 4))  # the other rank never answers
    dist.destroy_process_group()
"""


def test_an_unanswered_message_disturbs_neither_a_new_group_nor_the_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _LEAVES_A_MESSAGE]
    ranks = [
        subprocess.Popen([*command, str(rank), tmp_path], stderr=subprocess.PIPE, text=True)
        for rank in range(2)
    ]
    try:
        ends = [(each.communicate(timeout=120)[1], each.returncode) for each in ranks]
    finally:
        for each in ranks:
            each.kill()
    assert ends == [("", 0)] * 2
