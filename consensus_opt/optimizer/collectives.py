"""The collective calls of a ConsensusOptimizer, other than ``step()``."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from torch import Tensor

from consensus_opt.errors import EndOfDataError
from consensus_opt.optimizer import means
from consensus_opt.optimizer.connection import Connection
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.optimizer.mean_model.batch_norm import Buffers
from consensus_opt.optimizer.steps import steps
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.rounds.plan import is_due
from consensus_opt.rounds.streaming.parts import is_awaited

_JOIN_MODES = ("continue", "stop")
_OPEN = threading.local()
"""Its attribute ``block`` tells whether this thread is inside of ``join()``."""


class Collectives(Connection):
    """The loop, the mean model, means of numbers, exact distances, and ``join()``."""

    mean_model: MeanModel

    def steps(
        self, stop: int, *stateful: Any, by_time: bool | float = False, every: int | None = None
    ) -> Iterator[int]:
        """Iterate over the steps of the whole training, from the current clock up to ``stop``.

        Args:
            stop: The clock at which training ends; it is also ``total_steps``.
            *stateful: Objects whose ``state_dict()`` a joining node needs, such as schedulers.
            by_time: If True, a period ends when the fastest worker has taken its steps, and
                stragglers skip steps. A number also limits a period to about that many seconds.
            every: With ``by_time``, no worker skips the steps just before and after a multiple of
                this number, or a round. Evaluate and save at those steps.

        Raises:
            RankMismatchError: If the elastic job has another name, model or method.
            PeerError: If that job has ended, or its store does not answer in time.

        Note:
            Where ``CONSENSUS_OPT_STORE`` is set, the node starts or joins an elastic job here, and
            admits others between steps.
        """
        return steps(self, stop, stateful, by_time, every)

    @contextmanager
    def averaged(self, buffers: Buffers = "average") -> Iterator[None]:
        """Swap in the mean model for a ``with`` block, and restore this worker's own afterwards.

        A collective call. Changes to the mean model are undone, with a warning. Under
        ``quantized_gradients()`` the weights are the mean already, so changes to them stay.

        Args:
            buffers: "average" averages the floating-point buffers, "local" keeps this worker's, and
                ``Recompute(batches)`` averages them and then recomputes BatchNorm statistics.
        """
        self.connect()
        with ExitStack() as stack:
            self.mean_model.put_in_place(buffers, stack)
            yield

    def eval(self, buffers: Buffers = "average") -> None:
        """Swap in the mean model until ``train()``: ``averaged()`` without a block.

        A collective call; repeating it has no effect. If the inner optimizer has ``eval()`` and
        ``train()`` (Schedule-Free), they are called too. Until ``train()``, calls that need this
        worker's own model raise, such as ``step()``.
        """
        self.connect()
        self.mean_model.eval(buffers)

    def train(self) -> None:
        """Restore this worker's own model after ``eval()``; otherwise it does nothing."""
        self.mean_model.train()

    def synchronize(self, buffers: Buffers = "average") -> None:
        """Set all workers to the mean for good; collective. See ``averaged()`` for ``buffers``."""
        self.connect()
        # Under consensus-opt run this is the final average, which stands in for a saved mean model.
        self.mean_model.synchronize(buffers, may_estimate=not self._is_scripts_own)

    def mean_of(self, value: float | Tensor) -> float:
        """Return the mean of a number over the workers, bitwise identical on all; collective."""
        self.connect()
        return self._keeper.workers.atomically(lambda: means.of_number(self._keeper, value))

    def ensemble(self, outputs: Tensor) -> Tensor:
        """Return the mean over the workers of their own models' ``outputs``; a collective call.

        All workers evaluate the same inputs, outside of ``averaged()``. Pass probabilities rather
        than logits, as in ``optimizer.ensemble(model(x).softmax(-1))``. Stacked workers pass one
        row each.
        """
        self.connect()
        self.mean_model.check_absent("ensemble()")
        return self._keeper.workers.atomically(lambda: means.of_outputs(self._keeper, outputs))

    def consensus_distance(self) -> float:
        """Return ``Xi = sqrt(mean_m ||x_m - x_A||^2)`` over all parameters, exactly; collective."""
        self.connect()
        distances = self._keeper.workers.atomically(self.mean_model.distances)
        return math.hypot(*distances.values())

    def consensus_distances(self) -> dict[str, float]:
        """Return Xi of each parameter by its name, exactly; a collective call.

        Names are those of ``model``; without one, ``"GROUP.INDEX"`` in the parameter groups.

        Note:
            Their squares add up to the square of :meth:`consensus_distance`.
        """
        names = {
            id(p): f"{g}.{i}"
            for g, group in enumerate(self.param_groups)
            for i, p in enumerate(group["params"])
        }
        for model in self.mean_model.models[:1]:
            names |= {id(p): name for name, p in model.named_parameters()}
        self.connect()
        found = self._keeper.workers.atomically(self.mean_model.distances)
        return {name: found[key] for key, name in names.items() if key in found}

    @contextmanager
    def join(self, uneven: str = "continue") -> Iterator[None]:
        """Wrap a loop (an epoch) in which workers may have different numbers of batches.

        All ranks enter it, with the same value of ``uneven``. A rank that leaves the loop waits
        until the others have left theirs, which may call ``averaged()`` or ``synchronize()``
        meanwhile. Inside the block no round overlaps, and each starts with a check among all ranks.

        - "continue": a worker without data takes part in the others' rounds with its current model.
        - "stop": all workers stop, before the next step that would end in a round. ``step()``
          raises ``EndOfDataError``, which the block catches. If the last batch called
          ``scaler.unscale_``, call ``scaler.update()`` after the block.
        """
        keeper = self._keeper
        if uneven not in _JOIN_MODES:
            raise ValueError(
                f"uneven is {uneven!r}; it must be one of {_JOIN_MODES}; write "
                "optimizer.join('continue') to go on without the workers that have run out of data"
            )
        if getattr(_OPEN, "block", False):
            raise RuntimeError(
                "join() was entered inside 'with optimizer.join():'; write one block around the "
                "whole loop. With several optimizers a rank without data would not know whose "
                "round is next: give all ranks equally many batches, "
                "DistributedSampler(dataset, drop_last=True)"
            )
        keeper.check_join()
        keeper.workers.check(Call.ENDED)
        _OPEN.block = True
        keeper.configure(join=uneven)
        try:
            with suppress(EndOfDataError):
                yield
                self._answer_others()
        finally:
            _OPEN.block = False
            keeper.configure(join=None)

    def _answer_others(self) -> None:
        """Shadow the collective calls of workers with more data, until all have finished."""
        self.connect()
        call = None
        while self.transport.size > 1 and call not in (Call.ENDED, Call.ASK):
            call = self._keeper.answer()
            self.mean_model.answer(call)

    def _stop_with_others(self) -> None:
        """Before a step with a round, raise ``EndOfDataError`` if a worker has no more data."""
        keeper = self._keeper
        if not (is_due(keeper.context, keeper.state) or is_awaited(keeper.context, keeper.state)):
            return
        with keeper.context.guard.hold():
            agreed = keeper.checks.before_call(Call.ASK)
        ended = list(agreed.ended)
        if ended:
            raise EndOfDataError(
                f"ranks {ended} have run out of data before step {keeper.state.clock + 1}, and "
                "join('stop') ends the loop on all ranks"
            )
