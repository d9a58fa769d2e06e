"""Tests of the script's own collectives beside rounds.

They come first in their job: after an uneven ``hvd.join()``, or calls in a process set, Horovod
itself numbers unnamed calls differently on each rank.
"""

import threading
from typing import Any
from unittest import mock

import torch

from consensus_opt import ConsensusOptimizer, streaming
from tests.engines.horovod.rank import (
    TIMEOUT,
    bare,
    hvd,
    on_ranks,
    usual,
    wrap,
)
from tests.support.problems import loss_of, train


def with_own_collectives(engine: Any, optimizer: Any, model: torch.nn.Module) -> None:
    """Each step has unnamed calls, in the backward pass too; rank 0 makes them before its round."""
    size, gate = hvd.size(), threading.Event()
    across = optimizer.transport.levels()[-1]
    start_gather = across.start_gather

    def late(*arguments: Any) -> Any:
        if hvd.rank() == 0 and threading.current_thread() is not threading.main_thread():
            gate.wait(0.05)
        return start_gather(*arguments)

    calls = (
        engine.allreduce,
        engine.allgather,
        engine.alltoall,
        lambda x: engine.broadcast(x, 1),
        lambda x: engine.grouped_allreduce([x])[0],
        lambda x: x + engine.synchronize(engine.allreduce_async(x.detach())),
    )
    with mock.patch.object(across, "start_gather", late):
        train(model, optimizer, range(2), hvd.rank())  # the first rounds wait for their headers
        for step, call in enumerate(calls):
            optimizer.zero_grad()
            x = torch.ones(size, requires_grad=True)
            (loss_of(model, hvd.rank(), step) + (1.0 * call(x)).sum()).backward()
            assert x.grad.sum() == size * (call is not calls[3] or hvd.rank() == 1)
            optimizer.step()
        optimizer.synchronize_models() if engine is hvd else optimizer.synchronize()


@on_ranks()
def test_unnamed_collectives_of_plain_horovod_and_their_gradients_match_beside_rounds() -> None:
    model, inner = usual()
    with_own_collectives(bare, ConsensusOptimizer(inner, streaming(), timeout=TIMEOUT), model)


@on_ranks()
def test_ours_match_also_where_horovod_carries_the_rounds() -> None:
    model, inner = usual()
    with_own_collectives(hvd, wrap(inner, streaming(), transport="horovod"), model)
