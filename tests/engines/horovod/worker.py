"""What each rank runs in the tests of Horovod: the named tests among those marked ``@on_ranks``.

horovodrun --gloo -np 4 python -m tests.engines.horovod.worker horovodrun-gloo TEST [TEST ...]

A job calls ``hvd.init()`` only once, so it tests only one way to end. MPI cannot be started twice,
and outside of elastic jobs, Horovod's rendezvous server sometimes keeps the ranks' old addresses.
"""

import gc
import sys
import time
import traceback
from collections.abc import Callable

import pytest
import torch

import consensus_opt.integrations.horovod as hvd
from consensus_opt import ConsensusOptimizer, PeerError, gossip_sgd
from consensus_opt.backends import failure_detection
from consensus_opt.backends.gradients import hooks
from tests.engines.horovod import test_horovod  # noqa: F401 - fills TESTS
from tests.engines.horovod.rank import FOUR, TESTS, TIMEOUT, TWO, bare, sgd
from tests.support import streamed
from tests.support.launchers import report
from tests.support.problems import mlp, train


def main(kind: str, *names: str) -> None:
    torch.set_num_threads(1)
    failure_detection._LAST_RANK_SECONDS = 0.1  # the last one will not report
    hvd.init()
    gc.freeze()  # each test begins with a garbage collection
    tests = TESTS[kind, hvd.size()]
    report(hvd.rank(), {name: run(tests[name]) for name in names})
    if (kind, hvd.size()) == TWO:
        end_with_horovods_own_shutdown()
    elif (kind, hvd.size()) == FOUR:
        hvd.barrier()
    else:
        end_with_our_shutdown()


def end_with_horovods_own_shutdown() -> None:
    """Rank 0 takes its last step after the others have ended, and then saves."""
    transport = hvd.HorovodTransport()

    def wait_for_the_end() -> None:
        if hvd.rank() == 0:
            transport.start_sum(torch.ones(3))
        hvd.barrier()
        if hvd.rank() == 0:
            keep_the_gil(1.0)  # while Horovod drops that operation
            with pytest.raises(hvd.HorovodInternalError):
                hvd.barrier()
            sys.setswitchinterval(0.005)

    with streamed.without_liveness_check():
        for optimizer in streamed.in_flight(hvd.HorovodTransport, wait_for_the_end):
            optimizer.state_dict()
        bare.shutdown()


def keep_the_gil(seconds: float) -> None:
    """Compute, and let no other thread run until this one blocks."""
    sys.setswitchinterval(60)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def end_with_our_shutdown() -> None:
    """Rank 0 is late, and its rounds are completed all the same."""
    optimizers = streamed.in_flight(hvd.HorovodTransport, lambda: time.sleep(hvd.rank() == 0))
    hvd.shutdown()
    for optimizer in optimizers:
        optimizer.transport.wait_for_round()  # it would raise


def run(test: Callable[[], None]) -> tuple[bool, str | None]:
    while hooks._HOOKS:  # torch cannot free a cycle through these hooks
        hooks._HOOKS.popitem()[1].handle.remove()
    gc.collect()  # the process groups of earlier optimizers have threads that poll
    try:
        return True, test()
    except Exception, pytest.fail.Exception:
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
        main(*sys.argv[1:])
