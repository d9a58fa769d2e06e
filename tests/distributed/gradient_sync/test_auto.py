"""``auto()`` on real ranks. Where a choice is asserted, its measurements are given."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    RoundRecord,
    auto,
    checkpoint,
    low_rank_gradients,
    quantized_gradients,
    quantized_hook,
)
from consensus_opt.gradient_sync.hook import connected_state
from consensus_opt.integrations import fsdp
from consensus_opt.transports.link import Probe
from consensus_opt.transports.tensors import local
from tests.support.given_link import (
    TOUR,
    TOUR_PASSES,
    falls_twice_and_rises,
    given_link,
    methods_of,
)
from tests.support.harness import run_ranks
from tests.support.low_rank_gradients import flat, held_out_loss, log_lines, loss_of, network


class Job:
    """One rank of a script, whose optimizer is wrapped unless the ``form`` is "hook"."""

    def __init__(self, rank: int, method: Method, form: str = "wrapper", size: int = 1) -> None:
        self.rank = rank
        self.net = network()
        self.records: list[RoundRecord] = []
        self.sums: list[float] = []
        if form == "FSDP2":
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
            self.model: Any = fully_shard(self.net, mesh=mesh["shard"])
        else:
            self.model = DDP(self.net, bucket_cap_mb=0.05)
        inner = self.optimizer = torch.optim.AdamW(self.net.parameters(), 0.003)
        sink = self.records.append
        if form == "hook":
            state = connected_state(self.model, method, size, [sink])
            self.model.register_comm_hook(state, quantized_hook)
            self.exchange: Any = state._exchange
            return
        if form == "FSDP2":
            self.optimizer: Any = fsdp.consensus(self.model, inner, method, mesh, telemetry=sink)
        else:
            options = {"model": self.model, "replica_size": size, "telemetry": sink}
            self.optimizer = ConsensusOptimizer(inner, method, **options)
        self.exchange = self.optimizer.workers.own.exchange

    def train(self, steps: int) -> Job:
        for _ in range(steps):
            self.optimizer.zero_grad()
            loss_of(self.model, self.rank, len(self.sums)).backward()
            self.optimizer.step()
            self.sums.append(float(self.weights.view(torch.int32).sum()))
        return self

    @property
    def weights(self) -> Tensor:
        return flat(map(local, self.net.parameters()))

    @property
    def holds_factors(self) -> tuple[bool, bool]:
        """Whether matrices have residuals, and whether the model's calls are wrapped."""
        has_matrices = any(each.matrices for each in self.exchange.groups)
        return has_matrices, vars(self.model).get("_compiled_call_impl") is not None


class Tour(NamedTuple):
    methods: list[str]
    sums: list[float]
    lines: list[str]
    holds_factors: list[tuple[bool, bool]]
    loss: float


def tour(rank: int, form: str, size: int) -> Tour:
    with given_link(falls_twice_and_rises), log_lines() as lines:
        job = Job(rank, replace(auto(), check_identical=form != "hook"), form, size)
        held = [job.train(steps).holds_factors for steps in (7, 53, TOUR_PASSES - 60)]
    assert job.exchange._loaded_age >= TOUR_PASSES - 2
    choices = [each for each in lines if "It chooses" in each]
    return Tour(methods_of(job.records), job.sums, choices, held, held_out_loss(job.net))


def loss_of_one_process(ranks: int) -> float:
    net = network()
    optimizer = torch.optim.AdamW(net.parameters(), 0.003)
    for step in range(TOUR_PASSES):
        optimizer.zero_grad()
        torch.stack([loss_of(net, rank, step) for rank in range(ranks)]).mean().backward()
        optimizer.step()
    return held_out_loss(net)


@pytest.mark.parametrize(
    ("form", "ranks", "size"), [("hook", 2, 1), ("wrapper", 3, 1), ("hook", 4, 2), ("FSDP2", 4, 2)]
)
def test_the_ranks_stay_bitwise_identical_through_each_change(
    form: str, ranks: int, size: int
) -> None:
    found = run_ranks(ranks, tour, form, size)
    for rank, each in enumerate(found):
        assert each.methods == TOUR
        assert each.sums == found[rank % 2 if form == "FSDP2" else 0].sums
        assert each.holds_factors == [(False, False), (True, True), (False, False)]
    assert len(found[0].lines) == len(TOUR) - 1
    assert re.search(r"At step 5, auto\(\) has measured .* compute for 1 s", found[0].lines[0])
    assert found[0].loss == pytest.approx(loss_of_one_process(ranks), abs=0.03)


def with_straggler(rank: int) -> list[str]:
    with given_link(lambda _: 0.1, busy=1 + 9 * rank, in_step=10):
        return methods_of(Job(rank, auto()).train(40).records)


def in_join(rank: int) -> tuple[list[str], Tensor]:
    with given_link(falls_twice_and_rises):
        job = Job(rank, auto())
        with job.model.join():
            job.train(40 if rank else 2)
    return methods_of(job.records), job.weights


def by_the_clock(rank: int) -> tuple[list[str | None], Tensor]:
    job = Job(rank, auto()).train(24)
    return [each.decision for each in job.records], job.weights


@mock.patch.object(Probe, "measure", None)  # a job that is given its link has no use for it
def as_named(rank: int) -> list[bool]:
    named = {0.5: quantized_gradients(32), 3: quantized_gradients(), 40: low_rank_gradients()}
    pairs = ((auto(link=link), method) for link, method in named.items())
    return [
        torch.equal(*(Job(rank, each).train(30).weights for each in methods)) for methods in pairs
    ]


def resumes(rank: int, folder: Path) -> list[bool]:
    """A state that was saved under each choice goes on under each other one."""
    found = []
    for saved, resumed in (3, 3), (40, 0.5), (0.5, 40):
        job = Job(rank, auto(link=saved)).train(20)
        place = folder / str(saved)
        checkpoint.save(place, job.model, job.optimizer)
        twin = Job(rank, auto(link=resumed))
        twin.sums = list(job.sums)
        checkpoint.load(place, twin.model, twin.optimizer)
        assert twin.optimizer.method == auto(link=resumed)
        found.append(torch.equal(job.train(8).weights, twin.train(8).weights))
    return found


def all_checks(rank: int, folder: Path) -> dict[str, Any]:
    checks = with_straggler, in_join, by_the_clock, as_named
    return {each.__name__: each(rank) for each in checks} | {"resumes": resumes(rank, folder)}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[Any]:
    return run_ranks(2, all_checks, tmp_path_factory.mktemp("auto"))


def test_a_straggler_is_not_taken_for_a_slow_link(ranks: list[Any]) -> None:
    assert [each["with_straggler"] for each in ranks] == [["auto", "exact"]] * 2


def test_a_rank_in_ddps_join_follows_the_choices(ranks: list[Any]) -> None:
    (_, weights), (methods, others) = (each["in_join"] for each in ranks)
    assert methods == TOUR[:4]
    assert torch.equal(weights, others)


def test_all_ranks_measure_the_same_times(ranks: list[Any]) -> None:
    (lines, weights), (other_lines, others) = (each["by_the_clock"] for each in ranks)
    assert lines == other_lines
    assert "has measured" in lines[4]
    assert torch.equal(weights, others)


def test_with_a_given_link_it_trains_bitwise_as_the_method_that_it_names(ranks: list[Any]) -> None:
    assert [each["as_named"] for each in ranks] == [[True] * 3] * 2


def test_a_resumed_job_keeps_its_residuals_and_follows_its_new_link(ranks: list[Any]) -> None:
    assert [each["resumes"] for each in ranks] == [[True, False, False]] * 2
