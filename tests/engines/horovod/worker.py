"""What each rank runs in the tests of Horovod: named checks in one job, as starting it is slow.

    horovodrun -np 4 python -m tests.engines.horovod.worker CHECK [CHECK ...]

A check is a function of transport.py, habits.py, cases.py or surface.py.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

import torch

import consensus_opt.integrations.horovod as hvd
from consensus_opt import ConsensusOptimizer, PeerError, gossip_sgd
from tests.engines.horovod import cases, habits, surface, transport
from tests.engines.horovod.rank import TIMEOUT, sgd
from tests.support import streamed
from tests.support.launchers import attempt, report
from tests.support.problems import mlp, train


def main(names: Iterable[str]) -> None:
    torch.set_num_threads(1)
    checks = {**transport.CHECKS, **habits.CHECKS, **cases.CHECKS, **surface.CHECKS}
    hvd.init(process_sets="dynamic")
    report(hvd.rank(), {name: attempt(checks[name]) for name in names})
    streamed.in_flight(hvd.HorovodTransport)  # the job ends well all the same
    hvd.barrier()
    hvd.shutdown()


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
        main(sys.argv[1:])
