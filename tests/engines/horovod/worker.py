"""What each rank runs in the tests of Horovod: all tests marked ``@on_ranks`` for this job.

horovodrun --gloo -np 4 python -m tests.engines.horovod.worker horovodrun-gloo
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable

import pytest
import torch

import consensus_opt.integrations.horovod as hvd
from consensus_opt import ConsensusOptimizer, PeerError, gossip_sgd
from tests.engines.horovod import test_horovod  # noqa: F401 - fills TESTS
from tests.engines.horovod.rank import TESTS, TIMEOUT, sgd
from tests.support import streamed
from tests.support.launchers import report
from tests.support.problems import mlp, train


def main(kind: str) -> None:
    torch.set_num_threads(1)
    hvd.init()
    tests = TESTS[kind, hvd.size()]
    report(hvd.rank(), {name: run(test) for name, test in tests.items()})
    streamed.in_flight(hvd.HorovodTransport)  # the job ends well all the same
    hvd.barrier()
    hvd.shutdown()


def run(test: Callable[[], None]) -> tuple[bool, str | None]:
    try:
        return True, test()
    except (Exception, pytest.fail.Exception):
        traceback.print_exc()  # there may be no report, if the other ranks wait for this one
        return False, traceback.format_exc()


def end_on_rank_1(how: str) -> None:
    """Rank 1 ends the program in its third step; the others report what they see."""
    torch.set_num_threads(1)
    hvd.init()
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), gossip_sgd("ring"), timeout=TIMEOUT)
    train(model, optimizer, range(2), hvd.rank())
    if hvd.rank() == 1:
        report(1, {})
        if how == "raise":
            raise KeyError("on purpose")
        sys.exit(1)
    try:
        train(model, optimizer, range(2, 6), hvd.rank())
    except PeerError as error:
        report(hvd.rank(), (error.ranks, str(error)))
        raise


if __name__ == "__main__":
    if sys.argv[1] in ("exit", "raise"):
        end_on_rank_1(sys.argv[1])
    else:
        main(sys.argv[1])
