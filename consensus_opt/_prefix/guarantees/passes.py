"""Tells a script's evaluations from the forward passes that belong to its training.

Only outermost calls of a module count, so frozen layers inside a training pass do not. A pass
without gradients is an evaluation, unless each step has one like it: that is a teacher's or a
generator's, and has to see the worker's own weights. A step is a cycle of all optimizers here.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from consensus_opt.rounds.parameters import WRAPPERS

_ROUTINE = 3
"""After this many steps in a row, a kind of pass belongs to the training."""
_SETTLED = 10
"""After this many steps with the same number of them, further ones in a step are an evaluation."""


class Purpose(Enum):
    """What a forward pass is for."""

    TRAINING = auto()
    TEACHING = auto()
    EVALUATION = auto()
    OTHER = auto()
    """It concerns no trained parameter, as the call of a loss or of a transform."""


class _Kind(NamedTuple):
    """What passes of one purpose have in common."""

    module: int
    is_in_training_mode: bool
    has_gradients: bool
    is_inference: bool
    awaits_backward: bool
    follows_zero_grad: bool

    @property
    def anywhere(self) -> _Kind:
        """The same kind, regardless of its place in a step."""
        return self._replace(awaits_backward=False, follows_zero_grad=False)


class _Streak(NamedTuple):
    """The steps in a row with a kind of pass, and its passes in each, or 0 if that has varied."""

    steps: int = 0
    passes: int = 0

    def with_step(self, passes: int) -> _Streak:
        return _Streak(self.steps + 1, passes if passes == self.passes or not self.steps else 0)


class Passes:
    """Remembers the kinds of passes in the latest steps.

    Attributes:
        awaits_backward: Whether a training pass has come since the last backward pass.
        has_mistaken_evaluation: Whether the first batches of one have passed for a teacher's.
    """

    def __init__(self) -> None:
        self.awaits_backward = False
        self.has_mistaken_evaluation = False
        self._age = 0  # the steps since the latest optimizer began
        self._stepped: set[int] = set()
        self._streaks: dict[_Kind, _Streak] = {}  # of the steps before this one
        self._seen: dict[_Kind, int] = {}  # in this step, each with its batch size
        self._counts = Counter[_Kind]()  # of the passes in this step
        self._occasional: set[_Kind] = set()  # those that have come and gone, as evaluations do
        self._teachers_sizes: dict[_Kind, int] = {}
        self._batch_size = 0  # the largest of a training pass
        self._has_training = False
        self._had_training = False
        self._has_resumed = False  # and has yet to train, so no pass is known as a teacher's
        self._is_evaluating = False
        self._evaluates_with_gradients = True  # until the script shows otherwise
        self._has_guessed_training = False  # for a pass with gradients in evaluation mode
        self._has_guessed_wrong = False

    @property
    def sees_training(self) -> bool:
        """Whether hooks run in the training pass; they do not if all of it is compiled."""
        return self._has_training or self._had_training or self._has_resumed

    def note_load(self) -> None:
        """Take note that the workers have loaded different weights, perhaps before any step."""
        self._has_resumed = not self._age

    def classify(self, module: nn.Module, arguments: Any) -> Purpose:
        """Return the purpose of an outermost pass that begins now."""
        has_gradients = torch.is_grad_enabled()
        parameters = (
            each for each in module.parameters() if each.requires_grad or not has_gradients
        )
        if (first := next(parameters, None)) is None:
            return Purpose.OTHER
        size = _batch_size(arguments)
        is_training = _unwrapped(module).training
        if self._has_resumed and not (has_gradients or is_training):
            return Purpose.EVALUATION
        is_inference = torch.is_inference_mode_enabled()
        place = self.awaits_backward, first.is_leaf and first.grad is None
        kind = _Kind(id(module), is_training, has_gradients, is_inference, *place)
        if has_gradients and (is_training or self._may_train_in_eval_mode()):
            self._has_guessed_wrong |= is_training and self._has_guessed_training
            self._has_guessed_training = not is_training and (
                self._has_guessed_training or not self.awaits_backward
            )
            return self._train(size)
        self._counts[kind] += 1
        is_teaching = self._is_teaching(kind, size)
        self._seen[kind] = size
        self._is_evaluating = not is_teaching
        if is_teaching:
            return self._train(size) if has_gradients else Purpose.TEACHING
        self._evaluates_with_gradients &= has_gradients or is_training
        return Purpose.EVALUATION

    def _may_train_in_eval_mode(self) -> bool:
        return self.awaits_backward or not (
            self._evaluates_with_gradients or self._has_guessed_wrong
        )

    def _train(self, size: int) -> Purpose:
        self.awaits_backward = True
        self._has_training = True
        self._has_resumed = False
        self._is_evaluating = False
        self._batch_size = max(self._batch_size, size)
        return Purpose.TRAINING

    def _is_teaching(self, kind: _Kind, size: int) -> bool:
        """Judge a pass by the earlier ones; a teacher gets no larger batch than the student."""
        is_like_training = kind.is_in_training_mode or size == self._batch_size
        streak = self._streaks.get(kind, _Streak())
        has_evaluated = kind.anywhere in self._occasional and not kind.is_in_training_mode
        if kind.awaits_backward and is_like_training and (streak.steps or not has_evaluated):
            return True
        if streak.steps < (_ROUTINE if has_evaluated else min(_ROUTINE, self._age - 1)):
            return False
        is_surplus = streak.steps >= _SETTLED and 0 < streak.passes < self._counts[kind]
        if is_surplus and not kind.is_in_training_mode:
            self.has_mistaken_evaluation = True
            return False
        if self._is_evaluating and size != self._teachers_sizes.get(kind):
            return False  # the last batch of an evaluation is smaller than the others
        if kind.is_in_training_mode:  # a generator's batch may be larger, and all batches may vary
            usual = self._teachers_sizes.get(kind, self._batch_size)
            return size <= max(usual, self._batch_size) or usual < self._batch_size
        return size <= self._batch_size or not self._batch_size

    def note_backward(self) -> None:
        """Take note that the latest passes were for training, whatever they looked like."""
        if not self.awaits_backward and self._is_evaluating:
            self._evaluates_with_gradients = False
            self._has_guessed_wrong = False
        self._has_guessed_training = False
        self.awaits_backward = False

    def note_step(self, optimizer: int, is_first: bool) -> None:
        """End a step of the optimizer with this number."""
        self.awaits_backward = False
        self._has_resumed = False
        if is_first or optimizer in self._stepped:
            ended = self._streaks.keys() - self._seen.keys()
            self._occasional.update(k.anywhere for k in ended if self._streaks[k].steps == 1)
            self._streaks = {kind: self._longer_streak(kind) for kind in self._seen}
            self._counts.clear()
            self._teachers_sizes = self._seen
            self._seen = {}
            self._stepped = set()
            self._age = 1 if is_first else self._age + 1
            self._had_training = self._has_training or (is_first and self._had_training)
            self._has_training = False
        self._stepped.add(optimizer)

    def _longer_streak(self, kind: _Kind) -> _Streak:
        """An evaluation beside a teacher does not change the teacher's number of passes."""
        streak = self._streaks.get(kind, _Streak())
        passes = self._counts[kind]
        is_settled = streak.steps >= _SETTLED and streak.passes > 0
        return streak.with_step(min(passes, streak.passes) if is_settled else passes)


def _unwrapped(module: nn.Module) -> nn.Module:
    """Return the model inside DDP, an engine or ``torch.compile``; scripts set its mode alone."""
    for name in WRAPPERS:
        if name in module._modules and (inner := module._modules[name]) is not None:
            return _unwrapped(inner)
    return module


def _batch_size(arguments: Any) -> int:
    """Return the length of the first input, or 0: torch shows a global hook no keywords."""
    is_first = bool(arguments) and isinstance(arguments[0], Tensor) and arguments[0].dim() > 0
    leaves = arguments[:1] if is_first else tree_leaves(arguments)
    tensors = (each for each in leaves if isinstance(each, Tensor))
    return next((each.size(0) for each in tensors if each.dim()), 0)
