"""What the tests of Horovod share: their jobs, optimizers, and the same training by hand."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest
import torch
from torch import nn

from consensus_opt import local_sgd
from tests.support.launchers import RARE_CYCLES, launch
from tests.support.problems import average_by_hand, flat, loss_of, mlp
from tests.support.shared_jobs import needs, selected
from tests.support.thoroughness import time_limit

Build = Callable[[], tuple[nn.Module, torch.optim.Optimizer]]
Step = Callable[[nn.Module, torch.optim.Optimizer, int, int], None]
Reports = list[dict[str, tuple[bool, Any]]]

MEAN = local_sgd(1)
TIMEOUT = 30.0
GLOO, MPI = "horovodrun-gloo", "horovodrun-mpi"
TWO, FOUR, FOUR_OVER_MPI = (GLOO, 2), (GLOO, 4), (MPI, 4)
"""Horovod's cycles make an operation several times as dear on four ranks, and more so over MPI."""
PATIENT = {"HOROVOD_GLOO_TIMEOUT_SECONDS": "120"}
"""On a busy machine, the ranks of the first job start more than the default of 30 s apart."""
TESTS: dict[tuple[str, int], dict[str, Callable[[], None]]] = {}
"""For each launcher and number of ranks, what its job runs, in the order of definition."""


class _Lazy:
    """A module that is imported at its first use: pytest collects these tests without Horovod."""

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(import_module(self._module), name)


hvd: Any = _Lazy("consensus_opt.integrations.horovod")
bare: Any = _Lazy("horovod.torch")


def on_ranks(*jobs: tuple[str, int]) -> Callable[[Callable[[], None]], Any]:
    """Run the body of a test on every rank of these jobs; by default on two ranks over gloo."""
    jobs = jobs or (TWO,)

    def decorate(body: Callable[[], None]) -> Any:
        for job in jobs:
            TESTS.setdefault(job, {})[body.__name__] = body

        @needs(lambda kind, n: (kind, n, body.__name__))
        @pytest.mark.parametrize(("kind", "n"), jobs)
        def test(reports_of: Callable[[str, int], Reports], kind: str, n: int) -> None:
            results = (rank[body.__name__] for rank in reports_of(kind, n))
            errors = [error for passed, error in results if not passed]
            assert not errors, "\n".join(errors)

        return test

    return decorate


def run_job(request: pytest.FixtureRequest, kind: str, n: int) -> Reports:
    """Run the selected tests of one job."""
    tests = [(kind, n, name) for name in TESTS[kind, n]]
    names = [name for _, _, name in selected(request, tests)]
    variables = PATIENT | (RARE_CYCLES if (kind, n) == FOUR else {})
    return launch(
        kind, n, "tests.engines.horovod.worker", [kind, *names], time_limit(780), variables
    )


def wrap(optimizer: Any, method: Any = MEAN, **options: Any) -> hvd.DistributedOptimizer:
    return hvd.DistributedOptimizer(optimizer, method=method, timeout=TIMEOUT, **options)


def process_set(*ranks: int) -> Any:
    """Add a process set, unless ``replica_size`` or another test has."""
    return import_module("consensus_opt.backends.horovod.transport")._process_set(list(ranks))


def sgd(model: nn.Module, **options: Any) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, "momentum": 0.9, **options})


def usual() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = mlp()
    return model, sgd(model)


def ordinary(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    optimizer.zero_grad()
    loss_of(model, rank, step).backward()
    optimizer.step()


def by_hand(
    build: Build, step: Step = ordinary, steps: int = 6, period: int = 2, workers: int = 0
) -> torch.Tensor:
    """This worker's parameters with plain optimizers whose models are averaged by hand."""
    pairs = [build() for _ in range(workers or hvd.size())]
    for number in range(steps):
        for worker, (model, plain) in enumerate(pairs):
            step(model, plain, worker, number)
        if (number + 1) % period == 0:
            average_by_hand([model for model, _ in pairs])
    return flat(pairs[hvd.rank() * len(pairs) // hvd.size()][0])


def assert_as_by_hand(build: Build, step: Step = ordinary) -> tuple[nn.Module, Any]:
    """Train with local_sgd(2), compare with :func:`by_hand`, and return model and optimizer."""
    model, inner = build()
    optimizer = wrap(inner, local_sgd(2))
    for number in range(6):
        step(model, optimizer, hvd.rank(), number)
    torch.testing.assert_close(flat(model), by_hand(build, step), rtol=1e-5, atol=1e-6)
    return model, optimizer
