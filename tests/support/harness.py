"""Real ranks for tests: processes with gloo between them, a time limit, an end with the test."""

import multiprocessing
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks.common import ranks
from benchmarks.common.ranks import RankFailed as RankFailed
from tests.support.differences import without_differences
from tests.support.thoroughness import seed_generators

multiprocessing.set_forkserver_preload(
    [
        "hypothesis",
        "pytorch_optimizer",
        *ranks.PRELOADED,
        "tests.support.harness",
        "tests.support.problems",
    ]
)


def _run(runner: Any, n: int, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Run a job, and fail a rank that warns unexpectedly that identical workers differ."""
    watched = partial(without_differences, function)
    return runner(n, watched, *args, **options)


run_ranks = partial(_run, ranks.run_ranks, setup=seed_generators)
run_ranks_loosely = partial(_run, ranks.run_ranks_loosely, setup=seed_generators)


def side_by_side(job: Callable[[Any], Any], cases: Iterable[Any]) -> dict[Any, Future[Any]]:
    """Run jobs that mostly wait, four at a time; ``result()`` of a case raises what its job did."""
    with ThreadPoolExecutor(4) as pool:
        return {case: pool.submit(job, case) for case in cases}


def error_of(program: str) -> str:
    """Run Python code in a process that no launcher started, and return the error that ends it."""
    (text,) = run_ranks(1, _error_of, program)
    return str(text)


def _error_of(rank: int, program: str) -> str:
    try:
        exec(program, {})
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "nothing"
