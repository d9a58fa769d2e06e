"""``hvd.join()``: a rank without data takes part in the others' rounds with its current model.

The rank waits in Horovod's own join, which answers the script's all-reduces with zeros. Meanwhile
it takes part in the rounds of gloo groups, whenever their other ranks signal one.

``HorovodTransport`` can send nothing during Horovod's join. So its ranks count each other before a
round, and if a rank is missing, they all join too. That ends the waiting rank's join, and they send
it the port number that identifies the transport of the round.

Under ``quantized_gradients()`` the rank adds zeros to the gradients, as Horovod's optimizer does.
"""

import time
from typing import Any

from consensus_opt.backends.gradients import tickets
from consensus_opt.backends.gradients.coordinator import Call, coordinators, in_scripts_call
from consensus_opt.backends.horovod.transport import (
    ATTACHED,
    HorovodTransport,
    allgather_values,
    hvd,
    is_running,
    meet_in_join,
)

_PAUSE = 0.005


@in_scripts_call(Call.JOIN)
def join(device: int = -1) -> int:
    """Wait until all ranks have run out of data, and return the rank that was last."""
    optimizers, answered = _by_port(), set()
    for optimizer in optimizers.values():
        optimizer.transport.wait_for_round()  # Horovod would add zeros to a round in flight

    def answer_calls() -> None:
        time.sleep(_PAUSE)
        for coordinator in coordinators():
            coordinator.add_zeros()
        for port, optimizer in optimizers.items():
            across = _across(optimizer)
            if not isinstance(across, HorovodTransport) and across.is_called():
                _answer(optimizer)
                answered.add(port)

    last, port = meet_in_join(device=device, meanwhile=answer_calls)
    while port >= 0:
        if port not in optimizers:
            raise RuntimeError(
                f"rank {hvd.rank()} is in hvd.join(), and other ranks call an optimizer that is no "
                "connected hvd.DistributedOptimizer here; in place of hvd.join(), write 'with "
                "optimizer.join():' around the loop"
            )
        _answer(optimizers[port])
        answered.add(port)
        last, port = meet_in_join(device=device, meanwhile=answer_calls)
    _adopt_largest_clocks(optimizers, answered)
    tickets.restart()
    return last


def _adopt_largest_clocks(optimizers: dict[int, Any], answered: set[int]) -> None:
    own = {port: (each.clock, port in answered) for port, each in optimizers.items()}
    ranks = allgather_values(own, "clocks")
    for port, optimizer in optimizers.items():
        found = {ranks[rank].get(port) for rank in _across(optimizer).job_ranks}
        if len(found) > 1 and None not in found:
            if optimizer.workers.rounds is not None:  # its next round is due at the largest clock
                optimizer.workers.rounds.answer()
            optimizer.transport.wait_for_round()


def _by_port() -> dict[int, Any]:
    """Return the optimizers that have other workers, by the port of their transport.

    A copy of an optimizer has the same port as the original, which is the one returned.
    """
    found: dict[int, Any] = {}
    for optimizer in list(ATTACHED):
        across = _across(optimizer)
        if across.size > 1 and is_running(getattr(across, "initialization", None)):
            found.setdefault(across.port, optimizer)
    return found


def _across(optimizer: Any) -> Any:
    return optimizer.transport.levels()[-1]


def _answer(optimizer: Any) -> None:
    optimizer.mean_model.answer(optimizer.workers.own.answer())
    optimizer.transport.wait_for_round()  # Horovod's join must not begin while a message is running
