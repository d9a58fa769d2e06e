"""Connects an optimizer or a hook to the comparisons of identical workers in ``comparison.py``."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from consensus_opt.methods import Method
from consensus_opt.transports.tensors import is_capturing
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.log.run_log import RunLog
from consensus_opt.worker.log.stragglers import with_step_times
from consensus_opt.worker.log.telemetry import RoundRecord
from consensus_opt.worker.step_timer import StepTimer


class PassTimes(NamedTuple):
    """The seconds from the end of one backward pass to the end of the next.

    Attributes:
        number: The number of the later pass; 0 if no pass has been timed.
        busy: The seconds in which the rank has computed.
        waiting: The seconds in which it has waited for this package's messages.
    """

    number: int = 0
    busy: float = 0.0
    waiting: float = 0.0

    @property
    def seconds(self) -> float:
        return self.busy + self.waiting


class Checker:
    """The settings and results that all comparisons of one exchange share.

    A comparison checks that the workers are identical, in a small message at the end of a pass. The
    same message carries the times of the passes for ``auto()`` and for the log.

    Attributes:
        is_on: Whether each pass sends a message. All ranks must agree on it.
        compares: Whether the messages have checksums; ``auto()`` sends them even without.
        expects_identical: False while another method has left the workers apart.
        step: The number of the current step.
        names: The names of parameters by their ``id``, in the order of the model.
        stored_values: Returns the tensors that hold a parameter's values on this rank, for those
            parameters that an engine shards itself, or for which it keeps master weights.
        comparisons: A ``Comparison`` for each source of buckets, such as each DDP.
        own_times: This rank's times of its latest pass, which its next message carries.
        agreed_times: The times of all ranks in the latest messages, merged as ``Header`` does.
        is_urgent: Whether ``auto()`` needs the times of each pass, so that no message is left out.
        log: Gets the results, and the choices of ``auto()``.
        timer: Times the steps, and has the times of the other workers from their messages.
    """

    def __init__(self) -> None:
        self.timer = StepTimer()
        self.is_on = False
        self.compares = True
        self.own_times = self.agreed_times = PassTimes()
        self.is_urgent = False
        self.log = RunLog()
        self.expects_identical = True
        self.step = 1
        self.names: dict[int, str] = {}
        self.stored_values: Callable[[], Mapping[Tensor, list[Tensor]]] = dict
        self.comparisons: WeakSet[Any] = WeakSet()

    def follow(self, method: Method, shards: Transport) -> None:
        """Turn the messages on if the method needs them.

        ``shards`` connects the ranks over which this worker's model is sharded.
        """
        self.shards = shards
        self.compares = method.check_identical
        self.is_on = method.check_identical or method.auto is not None

    def with_times(self, record: RoundRecord, device: torch.device) -> RoundRecord:
        """End a step; add the workers' times and the wait in the script's calls to its record."""
        if not is_capturing(device):
            self.timer.stop(record.step)
            self.timer.start(record.step, device)
        in_script = self.timer.take_idle_seconds(device, 0.0)
        return with_step_times(replace(record, idle_seconds=in_script), self.timer.of_workers)

    def before_update(self) -> None:
        """Compute the checksums that are due; every rank's optimizer calls this in its step."""
        for comparison in sorted(self.comparisons, key=lambda each: each.number):
            comparison.stand_in_for_replay()
            comparison.compute()
