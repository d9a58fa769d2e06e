"""The collective calls of a ConsensusOptimizer, other than ``step()``."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor

from consensus_opt.optimizer import means
from consensus_opt.optimizer.join import answer_others, joined
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.optimizer.mean_model.batch_norm import Buffers
from consensus_opt.optimizer.steps import steps
from consensus_opt.optimizer.wrapper import Wrapper
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.transport import Transport


class Collectives(Wrapper):
    """The loop, the mean model, means of numbers, exact distances, and ``join()``."""

    mean_model: MeanModel
    _rounds: Rounds

    @abstractmethod
    def connect(self) -> Transport:
        """Connect to the other workers, unless already connected."""

    @abstractmethod
    def expect_steps(self, steps: int) -> None:
        """Pass the expected number of training steps."""

    def steps(
        self, stop: int, *stateful: Any, by_time: bool | float = False, every: int | None = None
    ) -> Iterator[int]:
        """Yield the clock before each step, until it is ``stop``: the loop of the whole training.

        ::

            for step in optimizer.steps(total_steps, scheduler):

        In an ordinary job this is ``range(optimizer.clock, stop)``. Where ``CONSENSUS_OPT_STORE``
        is set, the node starts or joins an elastic job here, and admits others between steps.

        Args:
            stop: The clock at which training ends; consensus control uses it as ``total_steps``.
            *stateful: Schedulers, a ``GradScaler``, and whatever else has a ``state_dict()`` that a
                node needs when it joins.
            by_time: True ends a period when the fastest worker has taken its steps, and a number
                after about so many seconds at the latest. A slower worker skips steps; its clock,
                and the schedulers that the loop advances in each step, still count them.
            every: With ``by_time``, no worker skips the step before or after a multiple of this
                number, as none does around a round: evaluate and save there.

        Raises:
            RankMismatchError: If the elastic job has another name, model or method.
            PeerError: If that job has ended, or its store does not answer in time.
        """
        clocks = steps(self._rounds, self, stop, stateful, by_time, every)
        self.expect_steps(stop)
        return clocks

    @contextmanager
    def averaged(self, buffers: Buffers = "average") -> Iterator[None]:
        """Put the mean model in place, and restore this worker's own exactly afterwards.

        A collective call: enter it on all ranks. What the block writes to the mean model is
        undone, with a warning. Memory: one more model while it lasts.

        Args:
            buffers: What the mean model has for the buffers of ``models``: the "average" of the
                floating-point ones, this worker's own ("local"), or the average with BatchNorm
                statistics that ``Recompute(batches)`` recomputes from data.

        Raises:
            ValueError: If ``buffers`` is none of these, or there is no BatchNorm to recompute.
        """
        self.connect()
        with ExitStack() as stack:
            self.mean_model.put_in_place(buffers, stack)
            yield

    def eval(self, buffers: Buffers = "average") -> None:
        """Put the mean model in place until ``train()``: as averaged(), without a block.

        A collective call; a second one changes nothing. An optimizer with such a pair of its own
        (schedule-free) changes its mode too. Before ``train()``, rank 0 alone may save
        ``model.state_dict()``, ``optimizer.state_dict()`` works, and a copy of the optimizer has
        the mean model; ``step()`` and what needs this worker's own model raise.
        """
        self.connect()
        self.mean_model.eval(buffers)

    def train(self) -> None:
        """Restore this worker's own model after ``eval()``; harmless at any other time."""
        self.mean_model.train()

    def synchronize(self, buffers: Buffers = "average") -> None:
        """Make all workers equal to the mean; collective, with ``buffers`` as in averaged().

        Raises:
            RuntimeError: If called where the mean model is in place.
        """
        self.connect()
        self.mean_model.synchronize(buffers)

    def mean_of(self, value: float | Tensor) -> float:
        """Return the mean of a number over the workers, bitwise identical on all; collective.

        ``scheduler.step(optimizer.mean_of(loss))`` keeps ReduceLROnPlateau, and so the learning
        rate, the same on all ranks; use it for early stopping too.
        """
        self.connect()
        return self._rounds.workers.atomically(lambda: means.of_number(self._rounds, value))

    def ensemble(self, outputs: Tensor) -> Tensor:
        """Return the mean over the workers of their own models' outputs; a collective call.

        With a wide radius, DPPF's workers together beat their mean for a ViT, and not for a CNN
        (docs/valley.md). All workers evaluate the same inputs, outside of ``averaged()``::

            probabilities = optimizer.ensemble(model(x).softmax(-1))

        Args:
            outputs: Of this worker's model, of the same shape on all ranks; for stacked workers one
                row for each. Probabilities rather than logits.
        """
        self.connect()
        self.mean_model.check_absent("ensemble()")
        return self._rounds.workers.atomically(lambda: means.of_outputs(self._rounds, outputs))

    def consensus_distance(self) -> float:
        """Return ``Xi = sqrt(mean_m ||x_m - x_A||^2)`` over all parameters, exactly; collective."""
        self.connect()
        return math.hypot(*self._rounds.workers.atomically(self.mean_model.distances).values())

    def consensus_distances(self) -> dict[str, float]:
        """Return Xi of each parameter by its name, exactly; a collective call.

        Names are those of ``model``; without one, ``"GROUP.INDEX"`` in the parameter groups. Their
        squares add up to the square of :meth:`consensus_distance`.
        """
        names = {
            id(p): f"{g}.{i}"
            for g, group in enumerate(self.param_groups)
            for i, p in enumerate(group["params"])
        }
        for model in self.mean_model.models[:1]:
            names |= {id(p): name for name, p in model.named_parameters()}
        self.connect()
        found = self._rounds.workers.atomically(self.mean_model.distances)
        return {name: found[key] for key, name in names.items() if key in found}

    @contextmanager
    def join(self, uneven: str = "continue") -> Iterator[None]:
        """Wrap a loop (an epoch) in which workers may have different numbers of batches.

        All ranks enter it, also one that has no batch at all. A rank that leaves the loop waits
        inside until the others have left theirs. They may call ``averaged()``, ``synchronize()``
        and ``consensus_distance()`` meanwhile. Each round opens with a header among all ranks, and
        none runs in the background; otherwise, with equally many batches, the result is
        bitwise identical to that without.

        - "continue": the others continue. A worker without data shadows their rounds with its
          current model, as DistributedDataParallel's ``join()`` does with zero gradients.
        - "stop": the others stop with it, before the first step that would end in a round: ``step``
          raises, which ends the loop, and the block swallows that. With ``period=1`` all have taken
          as many steps as the shortest; models stay as they are. Where ``scaler.unscale_`` was
          called in the last batch, call ``scaler.update()`` after the block.

        Args:
            uneven: "continue" or "stop"; the same on all ranks.

        Raises:
            ValueError: If ``uneven`` is something else.
            RuntimeError: If the block is open already, of this optimizer or of another one.
        """
        with joined(self._rounds, uneven):
            yield
            self.connect()
            answer_others(self._rounds, self.mean_model)
