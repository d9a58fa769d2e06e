"""Checks that identical workers are identical, by comparing checksums of their parameters.

Ranks may skip steps, load alone or run out of data, but all of them take part in each backward pass
that averages gradients. So the schedule counts those passes, and otherwise depends only on messages
that all ranks have read. A check has three phases:

1. It opens at the end of a pass.
2. Each rank computes its checksums before the next update. During a pass the weights may differ on
   purpose, as under SAM. If no update comes within 15 passes, they are computed in a pass.
3. The next pass sends them behind its last bucket. If no update has come, or a GPU has not
   delivered them yet, the following pass tries again.

Between checks a message has only its header, which tells the other ranks of a load, and gives
``auto()`` their times. A load shows as an unusual number of in-place writes. It may have to wait
for the next regular check if it goes through ``.data``, takes the place of an update, or concerns
only an optimizer that we do not wrap.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor

from consensus_opt.backends.gradients.edits import version
from consensus_opt.gradient_sync import differences
from consensus_opt.gradient_sync.checker import PassTimes
from consensus_opt.gradient_sync.checksums import ABSENT, Checksums
from consensus_opt.gradient_sync.differences import Header, Rows
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.transports.tensors import is_capturing
from consensus_opt.transports.transport import Done, Pending, Then
from consensus_opt.worker.log.run_log import Difference

INTERVAL = 128
_EARLY = (2, 3, 5, 16)
"""The numbers of the passes that compare checksums, in addition to multiples of ``INTERVAL``."""
_AFTER_LOAD = (1, 3)
"""The passes that compare checksums after a load, counted from the load.

The second check is needed because an optimizer's state shows in the weights only after an update.
"""
_PATIENCE = 15
"""The passes for which a check waits for an update, which a script may also make by hand."""
_NCCL_HEADER_INTERVAL = 4
"""With NCCL the host is never idle in a pass, so between checks it sends fewer messages."""
_ROUTINE = 3
"""Writes that have come this often in the last ``INTERVAL`` passes are part of training."""
_HOST = torch.device("cpu")


class _LoadDetector:
    """Notices loads by the parameters' version counters, which needs no model and no hook.

    Between two passes an optimizer writes to a parameter a fixed number of times. A load adds a
    write, whether it comes from ``load_state_dict``, a distributed checkpoint or a ``copy_``.
    """

    def __init__(self) -> None:
        self._versions: list[int] = []
        self._recent: deque[set[int]] = deque(maxlen=INTERVAL)

    def has_unusual_writes(self, parameters: Sequence[Tensor]) -> bool:
        versions = list(map(version, parameters))
        writes = {now - before for now, before in zip(versions, self._versions, strict=False)}
        seen = [sum(count in earlier for earlier in self._recent) for count in writes if count]
        knows_routine = len(self._recent) > _ROUTINE  # until then, the early checks suffice
        self._versions = versions
        self._recent.append(writes)
        return knows_routine and any(times < _ROUTINE for times in seen)


@dataclass
class _Check:
    """A check that is under way. A rank without data has stale weights, and sends no checksums."""

    parameters: Sequence[Tensor]
    has_data: bool
    deadline: int  # the pass that computes the checksums, unless an update has done so
    checksums: Checksums | None = None


class Comparison:
    """Checks that the parameters of one source of buckets, such as a DDP, are identical.

    ``number`` orders the sources of one exchange, and must be the same on all ranks.
    """

    def __init__(self, exchange: Exchange, number: int = 0) -> None:
        self.number = number
        self._exchange = exchange
        self._checker = exchange.checker
        self._checker.comparisons.add(self)
        self._passes = 0
        self._due = set(_EARLY)
        self._detector = _LoadDetector()
        self.has_loaded = False  # since the last message
        self._check: _Check | None = None
        # The gather in flight, the rows that it fills, and what finds a difference in them.
        self._gather: tuple[Pending, Rows, Callable[[], Difference | None]] | None = None
        self._captured: Sequence[Tensor] = ()  # the parameters of a pass in a CUDA graph

    def start(self, parameters: Sequence[Tensor], has_data: bool = True) -> Pending:
        """Count a pass that has started all its buckets, and start its message; collective.

        Wait for the result after waiting for the buckets; that wait also calls
        ``Exchange.end_pass``. All ranks must list the parameters in the same order. ``has_data`` is
        False on a rank that has run out of data, and only shadows the pass.
        """
        if not parameters:
            return Done()
        is_captured = is_capturing(parameters[0].device)
        ended: Pending = Done() if is_captured else Then(Done(), self._exchange.end_pass)
        if not self._checker.is_on:
            return ended
        if self._captured or is_captured:
            self._captured = parameters
            return ended
        self._start_pass(parameters)
        return Then(Then(Done(), partial(self._end_pass, parameters, has_data)), ended.wait)

    def stand_in_for_replay(self) -> None:
        """Count a step as a pass once a CUDA graph exists, because replays run no Python."""
        if self._captured:
            self._start_pass(self._captured)
            self._end_pass(self._captured, has_data=True)

    @property
    def awaited(self) -> Sequence[Tensor]:
        """The parameters whose checksums are due."""
        check = self._check
        return check.parameters if check is not None and check.checksums is None else ()

    def compute(self) -> None:
        """Start to compute the checksums that are due, if any, without communicating."""
        check = self._check
        if check is None or not self.awaited or is_capturing(check.parameters[0].device):
            return
        takes_part = check.has_data and self._checker.expects_identical and self._checker.compares
        stored = self._checker.stored_values()
        values = []
        for parameter in check.parameters:
            is_trained = parameter.requires_grad or parameter.grad is not None
            values.append(stored.get(parameter, [parameter]) if takes_part and is_trained else [])
        check.checksums = Checksums(values)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _start_pass(self, parameters: Sequence[Tensor]) -> None:
        self._passes += 1
        self._receive()
        if self._check is not None and self._passes >= self._check.deadline:
            self.compute()
        self.has_loaded |= self._detector.has_unusual_writes(parameters)
        interval = _NCCL_HEADER_INTERVAL if self._exchange.across.waits_on_device else 1
        if self._check is not None or self._checker.is_urgent or self._passes % interval == 0:
            self._send()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_pass(self, parameters: Sequence[Tensor], has_data: bool) -> None:
        """Read the messages, and open a check if the next pass is to compare checksums.

        With NCCL the host has not waited for the buckets, so the next pass reads the messages.
        """
        if not self._exchange.across.waits_on_device:
            self._receive()
        following = self._passes + 1
        if following % INTERVAL == 0:
            self._due.add(following)
        reached = {each for each in self._due if each <= following}
        if reached and self._check is None:
            self._due -= reached
            deadline = self._passes + _PATIENCE if has_data else following
            self._check = _Check(parameters, has_data, deadline)

    def _own_message(self) -> Rows:
        checker = self._checker
        timed, *seconds = checker.own_times
        computing, waiting, busy = (
            math.ceil(1e6 * each) for each in (*seconds, checker.timer.busy)
        )
        header = Header(checker.step, self.has_loaded, False, timed, computing, waiting, busy)
        self.has_loaded = False
        check = self._check
        if check is None:
            return differences.message([], header)
        if check.checksums is None or not check.checksums.have_arrived():
            return differences.message([ABSENT] * len(check.parameters), header)
        return differences.message(check.checksums.read(), header._replace(has_checksums=True))

    @torch.inference_mode(False)  # another thread writes to the rows
    def _send(self) -> None:
        """Merge the messages inside the worker, and start to gather those of all workers."""
        checker = self._checker
        own = self._own_message()
        with self._exchange.waiting(_HOST):
            if checker.shards.size > 1:
                of_shards = checker.shards.gather(torch.from_numpy(own))
                own = differences.merge_shards(of_shards.numpy())
            if self._exchange.inside.size > 1:
                of_replicas = self._exchange.inside.gather(torch.from_numpy(own))
                own = differences.merge_replicas(of_replicas.numpy())
            # A row of zeros has no checksums, so the log may read the rows before they arrive.
            rows = np.zeros((self._exchange.across.size, len(own)), dtype=np.int64)
            pending = self._exchange.start_gather(torch.from_numpy(own), torch.from_numpy(rows))
        find = partial(differences.find_difference, rows, self._names())
        checker.log.unread_checks.add(find)
        self._gather = pending, rows, find

    def _receive(self) -> None:
        """Read the messages in flight, if any. All ranks draw the same conclusions from them."""
        if self._gather is None:
            return
        pending, rows, find_difference = self._gather
        self._gather = None
        with self._exchange.waiting(_HOST):
            pending.wait()
        self._checker.log.read_check(find_difference)
        header = Header.of(rows)
        times = PassTimes(header.timed, header.computing / 1e6, header.waiting / 1e6)
        self._checker.agreed_times = times
        busy = enumerate(rows[:, -1].tolist())
        self._checker.timer.of_workers = {worker: micros / 1e6 for worker, micros in busy if micros}
        if header.has_checksums:
            self._check = None
        if header.has_loaded:
            self._due.update(self._passes + each for each in _AFTER_LOAD)

    def _names(self) -> dict[int, str]:
        """Return the name of each column, in the order of the model; without one, its number."""
        if self._check is None:
            return {}
        columns = {id(p): column for column, p in enumerate(self._check.parameters)}
        names = {columns[key]: name for key, name in self._checker.names.items() if key in columns}
        return names | {column: str(column) for column in columns.values() if column not in names}
