"""A streamed round sends its payload ahead of the check between ranks, and errors still come.

Four ranks are four workers, two nodes of two ranks, or two replicas of two shards.
"""

import tempfile
import threading
import warnings
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    NotFiniteError,
    RankMismatchError,
    checkpoint,
    controlled_streaming,
    streaming,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport, Transport
from tests.support.as_named import as_named
from tests.support.earlier_rules import capped_rate
from tests.support.harness import RankFailed, run_ranks
from tests.support.problems import random_rows
from tests.support.thoroughness import crossed, time_limit

TARGETS = random_rows(4, 1003)
LAYOUTS = [
    *product(("ranks", "nodes", "shards"), ["1bit"]),
    ("ranks", "fp16"),
    ("ranks", None),
    ("nodes", "fp16"),
    ("nodes", "int8"),
    ("shards", "int8"),
]


class Job:
    """This rank's part of a training that has taken four steps, the last of them ahead."""

    def __init__(self, layout: str, compress: str | None, waits: bool = False) -> None:
        rank = dist.get_rank()
        self.worker = rank if layout == "ranks" else rank // 2
        self.is_odd, self.layout = self.worker == 1, layout
        self.target = TARGETS[self.worker if layout == "nodes" else rank]
        self.model = nn.ParameterList([torch.zeros(1000), torch.zeros(3)])
        self.transports = transports(layout, waits)
        self.optimizer = ConsensusOptimizer(
            torch.optim.Adam(self.model.parameters(), 0.1),
            controlled_streaming() if compress == "1bit" else streaming(compress=compress),
            model=self.model,
            **self.transports,
        )
        self.step(4)

    def step(self, steps: int = 1) -> None:
        for _ in range(steps):
            for p, target in zip(self.model, self.target.split([1000, 3]), strict=True):
                p.grad = p.detach() - target if p.requires_grad else None
            self.optimizer.step()

    def values(self) -> Tensor:
        return torch.cat(list(self.model)).detach()


MADE: dict[tuple[str, bool], dict[str, object]] = {}


def transports(layout: str, waits: bool) -> dict[str, object]:
    """Cases share them, so each also shows that the one before has left no message behind."""
    if (layout, waits) not in MADE:
        lists = [[[0, 1, 2, 3]]] if layout == "ranks" else [[[0, 1], [2, 3]], [[0, 2], [1, 3]]]
        groups = (dist.new_subgroups_by_enumeration(each)[0] for each in lists)
        *inside, across = made = [TorchTransport(group, 60, 2000) for group in groups]
        for each in made:
            each.starts_in_thread = not waits
        found = {"transport": across, "shards": inside[0] if inside else None}
        MADE[layout, waits] = (
            {"transport": HierarchicalTransport(*made)} if layout == "nodes" else found
        )
    return MADE[layout, waits]


def a_step_returns_before_the_other_workers_have_taken_it(job: Job) -> None:
    if job.is_odd:
        dist.barrier()
    job.step()
    if not job.is_odd:
        dist.barrier()
    job.step()


def the_numbers_are_those_of_waiting_for_each_header(job: Job) -> None:
    """Rates differ between workers, so that the agreed peak decides Adam's translation."""
    ends = []
    for each in job, Job(job.layout, job.optimizer.method.compress, waits=True):
        for rate in 0.2, 0.15, 0.14, 0.1:
            each.optimizer.param_groups[0]["lr"] = rate * (1 + 0.1 * each.worker)
            each.step()
        each.optimizer.mean_of(0)
        ends.append(each.values())
    assert torch.equal(*ends)


def an_evaluation_on_one_worker_is_an_error_on_all(job: Job) -> None:
    with pytest.raises(RankMismatchError, match=r"rank 1: averaged\(\) or eval\(\)") as caught:
        job.optimizer.eval() if job.is_odd else job.step(2)
    assert caught.value.ranks == (1,)
    job.optimizer.synchronize()
    job.step(3)


def a_call_on_one_rank_of_each_worker_is_an_error_on_all(job: Job) -> None:
    with pytest.raises(RankMismatchError, match=r"rank 1: mean_of\(\)"):
        job.optimizer.mean_of(0) if dist.get_rank() % 2 else job.step(2)


def another_payload_on_one_worker_is_an_error_on_all(job: Job) -> None:
    if job.is_odd:
        job.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(7))]})
    with pytest.raises(RankMismatchError, match="3 parameters instead of 2"):
        job.step(2)


def nan_is_named_a_step_later_and_changes_no_healthy_worker(job: Job) -> None:
    job.target = job.target * (torch.nan if job.is_odd else 1)
    job.step()
    before = job.values()
    with pytest.raises(NotFiniteError) as caught:
        job.step()
    assert caught.value.ranks == (1,)
    assert job.is_odd or torch.equal(job.values(), before)


def a_round_that_one_worker_drops_leaves_all_in_step(job: Job) -> None:
    job.step()
    if job.is_odd:
        job.optimizer.reset_memory()
    with capped_rate():  # the distance grows with the rate, which these steady gradients lift
        job.step(5)
    assert job.optimizer.clock == 10
    assert job.optimizer.consensus_distance() < 0.2 * 1003**0.5


def a_call_after_one_worker_has_dropped_its_round_leaves_all_on_one_part(job: Job) -> None:
    if job.is_odd:
        job.optimizer.reset_memory()
    job.optimizer.mean_of(0)
    job.step(3)
    turns = job.optimizer.connect().gather(torch.tensor([job.optimizer.workers.state.exchanges]))
    assert len(turns.unique()) == 1


def the_script_may_use_the_transport_after_a_step(job: Job) -> None:
    for _ in range(5):
        job.step()
        rows = job.optimizer.transport.gather(torch.tensor([job.worker]))
        assert rows.flatten().tolist() == list(range(len(rows)))


def a_worker_with_nan_cannot_save_over_its_last_checkpoint(job: Job) -> None:
    job.target = job.target * (torch.nan if job.is_odd else 1)
    job.step()
    with pytest.raises(NotFiniteError):
        job.optimizer.state_dict() if job.is_odd else job.step()


def saving_on_one_worker_inside_the_mean_model_is_an_error_on_all(job: Job) -> None:
    if job.layout == "shards":  # checkpoint refuses them
        return
    with tempfile.TemporaryDirectory() as folder, job.optimizer.averaged():
        save = partial(checkpoint.save_mean, f"{folder}/mean.pt", job.model, job.optimizer)
        with pytest.raises(RankMismatchError, match=r"rank 1: checkpoint.save_mean\(\)"):
            save() if job.is_odd else job.optimizer.mean_of(0)


CASES: list[Callable[[Job], None]] = [
    a_step_returns_before_the_other_workers_have_taken_it,
    the_numbers_are_those_of_waiting_for_each_header,
    an_evaluation_on_one_worker_is_an_error_on_all,
    a_call_on_one_rank_of_each_worker_is_an_error_on_all,
    another_payload_on_one_worker_is_an_error_on_all,
    nan_is_named_a_step_later_and_changes_no_healthy_worker,
    a_round_that_one_worker_drops_leaves_all_in_step,
    a_call_after_one_worker_has_dropped_its_round_leaves_all_on_one_part,
    the_script_may_use_the_transport_after_a_step,
    a_worker_with_nan_cannot_save_over_its_last_checkpoint,
    saving_on_one_worker_inside_the_mean_model_is_an_error_on_all,
]


@as_named()
def run_cases(rank: int) -> None:
    warnings.simplefilter("ignore")
    for (layout, compress), case in crossed(LAYOUTS, CASES, whole=3):
        try:
            job = Job(layout, compress)
            case(job)
            job.optimizer.connect()
        except BaseException as error:
            raise RankFailed(f"{case.__name__}, {layout}, compress={compress}") from error


def test_each_case_holds_for_each_layout_and_compressor() -> None:
    run_ranks(4, run_cases, timeout=time_limit(240))


class OwnTransport(TorchTransport):
    """As a user's own class promises no more than that another thread may wait."""

    starts_in_thread = Transport.starts_in_thread

    def post(self, sends: Any, receives: Any) -> Any:
        self.threads.add(threading.current_thread().name)
        return super().post(sends, receives)

    def start_gather(self, values: Tensor, out: Tensor) -> Any:
        vars(self).setdefault("threads", set()).add(threading.current_thread().name)
        return super().start_gather(values, out)


def threads_that_start_messages(rank: int) -> set[str]:
    x, transport = nn.Parameter(torch.zeros(10)), OwnTransport()
    optimizer = ConsensusOptimizer(torch.optim.SGD([x], 0.1), streaming(), transport=transport)
    for _ in range(5):
        x.grad = TARGETS[rank, :10]
        optimizer.step()
    optimizer.synchronize()
    return transport.threads


def test_a_users_transport_starts_its_messages_in_the_order_of_the_script() -> None:
    assert run_ranks(2, threads_that_start_messages) == 2 * [{"MainThread"}]
