"""What a script evaluates or saves under ``consensus-opt run`` is the workers' mean."""

import copy
import gc
import time
import weakref
from collections.abc import Callable
from contextlib import redirect_stderr
from functools import cache
from io import StringIO
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.peers import Peers
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from tests.differential.habits.scripts import VALIDATION, Network, Script, batch
from tests.prefix.mean_jobs import ALL_READ, FEW_READ, Recorded, values_of
from tests.prefix.test_local_steps import are_equal, hidden, of_ranks, options
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, launch, report, run_checks
from tests.support.shared_jobs import selected

SCRIPT = Script(has_batch_norm=True)
SIGNS = "controlled_streaming(share=0.25, exact_mean=False)"
OF_AUTO = "controlled_streaming(delay=1, exact_mean=False)"
LOW_RANK = "controlled_streaming(compress='low_rank')"
OTHERS = LOW_RANK, "streaming()", "local_sgd(4)", "diloco(4)", "dppf(4, lam=0.01)"
JOBS = {
    "torch": [
        *(f"DDP:1:{method}" for method in (SIGNS, *OTHERS)),
        *(f"{engine}:2:{SIGNS}" for engine in ("DDP", "FSDP2", "Trainer", "Lightning")),
    ],
    "horovod": [f"Horovod:2:{SIGNS}", "Horovod:1:local_sgd(4)"],
    "deepspeed": [f"ZeRO 1:1:{SIGNS}", *(f"ZeRO {stage}:2:{SIGNS}" for stage in (1, 2, 3))],
}
CASES = [
    pytest.param(job, case, marks=[] if job == "torch" else [getattr(pytest.mark, job)], id=case)
    for job, cases in JOBS.items()
    for case in cases
]


@torch.no_grad()
def loss_with(values: Tensor) -> float:
    network = Network(SCRIPT).eval()
    places = [each for layer in network.layers for each in values_of(layer)]
    for place, part in zip(places, values.split([each.numel() for each in places]), strict=True):
        place.copy_(part.view_as(place))
    return nn.functional.mse_loss(network(VALIDATION[0]), VALIDATION[1]).item()


def assert_is_mean(read: Tensor, of_workers: Tensor) -> None:
    mean = of_workers.mean(0)
    assert (read - mean).norm() < 0.25 * (of_workers[0] - mean).norm()
    assert loss_with(read) == pytest.approx(loss_with(mean), abs=0.01)


# ---------------------------------------------------------------------- engines and methods


@pytest.fixture(scope="module")
def reports(request: pytest.FixtureRequest) -> Callable[[str], Any]:
    tests = [each for each in request.session.items if each.path == request.path]
    chosen = [each.callspec.params.get("case") for each in tests if hasattr(each, "callspec")]

    @cache
    def run(job: str) -> list[Any] | AssertionError:
        launcher = "horovodrun-gloo" if job == "horovod" else "torchrun"
        env = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "240", "TORCHDYNAMO_DISABLE": "1"}
        with TemporaryDirectory() as folder:
            arguments = [folder, *(each for each in JOBS[job] if each in chosen)]
            try:
                return launch(launcher, 4, "tests.prefix.mean_jobs", arguments, 400, env)
            except AssertionError as error:
                return error

    return run


@pytest.mark.parametrize(("job", "case"), CASES)
def test_all_ranks_or_a_few_evaluate_the_mean(reports: Any, job: str, case: str) -> None:
    if isinstance(found := reports(job), AssertionError):
        raise found
    trained, evaluated = zip(*(each[case] for each in found), strict=True)
    steps = [8] if case.startswith(("Trainer", "Lightning")) else [ALL_READ, FEW_READ]
    for step in steps:
        assert_is_mean(evaluated[0][step], torch.stack([each[step] for each in trained]))
        readers = evaluated if step != FEW_READ else [each for each in evaluated if step in each]
        assert all(torch.equal(each[step], evaluated[0][step]) for each in readers)


# ---------------------------------------------------------------------- what the others do

CHECKS = Checks()


class Training:
    """A script for DDP, under the prefix of this process."""

    job: Any

    def __init__(
        self, method: str = OF_AUTO, total_steps: int | None = None, lr: float = 0.02
    ) -> None:
        self.job.configure(Options.parse(options(method, total_steps)))
        self.network = Recorded(SCRIPT)
        self.ddp = DDP(self.network)
        self.optimizer = torch.optim.AdamW(self.ddp.parameters(), lr=lr)
        self.steps = 0

    def train(self, steps: int = 1) -> Training:
        for _ in range(steps):
            inputs, targets = batch(SCRIPT, dist.get_rank(), self.steps, 0)
            self.optimizer.zero_grad()
            nn.functional.mse_loss(self.ddp(inputs), targets).backward()
            self.optimizer.step()
            self.steps += 1
        return self

    def saved(self) -> Tensor:
        values = self.network.layers.state_dict().values()
        return torch.cat([each.flatten() for each in values if each.is_floating_point()])

    def own(self) -> Tensor:
        """Return what a training pass sees, and leave the statistics as they are."""
        with mock.patch.object(self.network.layers[1], "momentum", 0.0):
            self.network(VALIDATION[0])
        return Recorded.trained.pop()

    def bits(self) -> float:
        """Return the bits for each parameter that the summary has counted so far."""
        parameters = sum(each.numel() for each in self.network.parameters())
        log = hidden(self.optimizer).workers.monitor.log
        return 8 * (log.bytes_sent + log.fetched_bytes) / parameters


def store() -> Any:
    return dist.distributed_c10d._get_default_store()


@CHECKS.add
def ranks_that_have_trained_on_give_their_later_weights(rank: int) -> None:
    """The last rank has gone on, and under streaming it has another reference copy by then."""
    for method, further_steps in (OF_AUTO, 1), (SIGNS, 1), ("local_sgd(8)", 3):
        training = Training(method).train(10)
        if rank == 2:
            own = training.train(further_steps).own()
            store().set(f"{method} is ahead", "")
        else:
            store().wait([f"{method} is ahead"])
            saved, own = training.saved(), training.own()
        of_workers = of_ranks(own)
        read = of_ranks(own if rank == 2 else saved)
        assert torch.equal(read[0], read[1])
        assert_is_mean(read[0], of_workers)
        training.train(14 - training.steps)


@CHECKS.add
def a_rank_that_is_behind_is_awaited(rank: int) -> None:
    training = Training("local_sgd(8)").train(10)
    if rank:
        store().wait(["asks soon"])
        time.sleep(0.2)
    training.train()
    store().set("asks soon", "")
    read = training.saved() if rank == 0 else training.own()
    assert_is_mean(of_ranks(read)[0], of_ranks(training.own()))


@CHECKS.add
def ranks_that_wait_inside_a_round_or_the_last_average_answer(rank: int) -> None:
    for total_steps, steps in (None, 7), (6, 5):
        training = Training("local_sgd(4)", total_steps).train(steps)
        if rank == 0:
            time.sleep(0.2)
            saved = training.saved()
        training.train()
        of_workers = of_ranks(Recorded.trained[-1])
        if rank == 0:  # the others have taken one more step
            assert (saved - of_workers.mean(0)).norm() < (of_workers[0] - of_workers.mean(0)).norm()


@CHECKS.add
def a_save_takes_few_bits_and_a_read_in_every_step_none(rank: int) -> None:
    """Rank 0 alone keeps a moving average, which does not change what it gets in a common save."""
    training = Training("local_sgd(100)").train(40)
    costs = []
    for _ in range(5):
        before = training.train().bits()
        if rank == 0:
            training.saved()
        costs.append(training.bits() - before)
        dist.barrier()
    assert [each > 0 for each in costs] == [rank == 0] * 2 + [False] * 3
    before = training.bits()
    saved = training.saved()
    assert are_equal(saved)
    assert_is_mean(saved, of_ranks(training.own()))
    assert 2 * 4 < training.bits() - before < 2 * 16  # the statistics take a third of it


@CHECKS.add
def under_a_budget_from_the_link_a_save_takes_fewer_bits_for_the_same_loss(rank: int) -> None:
    Training.job.configure(Options.parse(options("controlled_streaming(max_bytes='link')", None)))
    torch.manual_seed(0)
    ddp = DDP(layer := nn.Linear(256, 256, bias=False))
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=1e-4)
    for inputs in torch.randn(20, 32, 256, generator=torch.Generator().manual_seed(rank)):
        optimizer.zero_grad()
        nn.functional.mse_loss(ddp(inputs), inputs).backward()
        optimizer.step()
    saved = layer.state_dict()["weight"].clone()
    bits = 8 * hidden(optimizer).workers.monitor.log.fetched_bytes / saved.numel()
    assert 2 * 1.5 < bits < 2 * 2, bits
    assert are_equal(saved)
    with Training.job.script.own_weights():
        mean = of_ranks(layer.weight.detach()).mean(0)
    losses = [(each - torch.eye(256)).square().sum().item() / 256 for each in (saved, mean)]
    assert losses[0] == pytest.approx(losses[1], abs=0.01)


@CHECKS.add
def a_resumed_job_keeps_its_progress(rank: int) -> None:
    whole = Training(lr=0.002).train(5)
    saved = [copy.deepcopy((whole.network.state_dict(), whole.optimizer.state_dict()))]
    dist.broadcast_object_list(saved)
    at_save = loss_with(whole.saved())
    at_end = loss_with(whole.train(5).saved())
    resumed = Training(lr=0.002)
    resumed.network.load_state_dict(saved[0][0])
    resumed.optimizer.load_state_dict(saved[0][1])
    resumed.steps = 5
    progress = at_save - loss_with(resumed.train(5).saved())
    assert progress > 0.9 * (at_save - at_end) > 0, (at_save, at_end, progress)


@CHECKS.add
def the_mean_outlives_the_optimizer_and_the_models_of_other_ranks(rank: int) -> None:
    training = Training().train(10)
    of_workers = of_ranks(training.own())
    weight = weakref.ref(training.network.layers[0].weight)
    if rank:
        del training
        deadline = time.monotonic() + 60
        while weight() is not None and time.monotonic() < deadline:
            gc.collect()
            time.sleep(0.2)
    else:
        del training.optimizer
        gc.collect()
    dist.barrier()
    if rank:
        assert weight() is None
    else:
        assert_is_mean(training.saved(), of_workers)


@CHECKS.add
def a_rank_that_cannot_be_reached_is_named_and_stops_nothing(rank: int) -> None:
    training = Training().train(10)
    refused = ConnectionError("rank 1 has closed the connection")
    with mock.patch.object(Peers, "ask", side_effect=refused), redirect_stderr(StringIO()) as said:
        saved = training.saved()
    assert f"older model than the workers' mean, because {refused}" in said.getvalue()
    assert are_equal(saved)


def with_the_prefix(rank: int, names: list[str]) -> Any:
    Training.job = patches.start(options(OF_AUTO, None))
    return run_checks(rank, {name: CHECKS[name] for name in names})


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_ranks(3, with_the_prefix, selected(request, CHECKS, "name"), timeout=200)


@pytest.mark.parametrize("name", CHECKS)
def test_on_three_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


def saves_after_the_other_has_ended() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    Training.job = patches.start(options(OF_AUTO, None))
    training = Training().train(10)
    of_workers = of_ranks(training.own())
    last = psutil.Process(int(of_ranks(torch.tensor(psutil.Process().pid))[1]))
    report(rank, True)
    dist.barrier()
    dist.destroy_process_group()
    if rank == 0:
        while last.is_running() and last.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.05)
        assert_is_mean(training.saved(), of_workers)


def test_rank_0_saves_the_mean_after_the_other_process_has_ended() -> None:
    launch("torchrun", 2, __name__)


if __name__ == "__main__":
    saves_after_the_other_has_ended()
