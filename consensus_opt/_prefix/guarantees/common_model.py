"""Puts the workers' common model in the place of this worker's own, while a script looks at it.

That is no collective call, so one rank may do it alone. The worker's own weights return before the
next training pass, bitwise. A tensor that the script has changed since keeps its new values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple
from weakref import ref

import torch
from torch import Tensor, nn

from consensus_opt._prefix.guarantees.reads import Reads
from consensus_opt._prefix.guarantees.statistics import Statistics
from consensus_opt._prefix.guarantees.weights import Weights, storage_of
from consensus_opt._prefix.guarantees.writes import ScriptWrites, unwritten
from consensus_opt._prefix.notices import say, say_on_rank_0
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.mean_model.modes import Modes
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import WeakHook
from consensus_opt.rounds._common import CommonValues
from consensus_opt.rounds.mean_on_request import Mean, MeanOnRequest, Offer
from consensus_opt.transports.tensors import bits_of, overwrite, without_autocast

_REWRITTEN = (
    "The script writes weights between its steps, and the common model would hide that. So each "
    "rank evaluates and saves its own values of those weights, and the ranks' results may differ."
)


class _Swapped(NamedTuple):
    """A tensor that holds its common values, and the copy of this worker's own."""

    tensor: Tensor
    common: Tensor
    own: Tensor


class CommonModel:
    """The common model of one optimizer's parameters. It outlives the optimizer, in the model.

    Attributes:
        is_enabled: Whether it ever takes the worker's place.
        mean: Fetches the workers' mean, and serves this worker's part of it.
        is_current: False once a later optimizer has taken over the parameters.
    """

    def __init__(
        self, optimizer: ConsensusOptimizer, weights: Weights, statistics: Statistics
    ) -> None:
        self.is_enabled = False
        self.is_current = True
        self.weights = weights
        self.statistics = statistics
        self.mean = MeanOnRequest()
        self._reads = Reads()
        self._method = optimizer.method
        self._optimizer = ref(optimizer)
        self._models = list(optimizer.models)
        self._modules = {id(each): each for model in self._models for each in model.modules()}
        self._writes = ScriptWrites()
        self._source: CommonValues | None = None
        self._values: list[Tensor] | None = None  # converted ahead, or the true mean
        self._values_age = 0
        self._is_exact = False  # whether those are the true mean
        self._step = 0
        self._renewals = 0
        self._swapped: list[_Swapped] | None = None
        self._shown: Mean | None = None
        self._has_new_writes = False
        self._set_aside: dict[int, Tensor] = {}
        optimizer.mean_model.set_aside = self._set_aside
        self._hooks = ExitStack()

    def enable(self) -> None:
        """Begin to serve evaluations, for as long as the model lives."""
        self.is_enabled = True
        layers = (m for m in self._modules.values() if list(m.parameters(recurse=False)))
        holder: Any = next((m for m in layers if not isinstance(m, torch.jit.ScriptModule)), None)
        if holder is not None:
            self._hooks.enter_context(holder.register_state_dict_pre_hook(_Holder(self)))

    def outlive_optimizer(self) -> None:
        """Keep the last common values, but not the connections over which they came."""
        self.statistics.close()
        if self._source is not None:
            rows = self._source.rows()
            self._source = self._source._replace(rows=lambda: rows)
        if self.lacks_mean:
            self._offer()

    def retire(self) -> None:
        """Free the common model, because the weights no longer follow from it."""
        self.hide()
        self.is_current = False
        self._source = None
        self._values = None
        self.mean.withdraw()
        self._hooks.close()

    def retire_if_within(self, parameters: Iterable[Tensor]) -> None:
        """Retire if another optimizer trains all of its parameters."""
        held = set(map(id, parameters))
        if self._source is None or held.issuperset(map(id, self._source.x.tensors)):
            self.retire()

    @property
    def lacks_mean(self) -> bool:
        """Whether the true mean would be another model than the present one."""
        return self._source is not None and not self._is_exact

    @property
    def has_values(self) -> bool:
        """Whether the method has common values at present."""
        return self._source is not None and self._source.rows() is not None

    def holds(self, module: nn.Module) -> bool:
        """Tell whether this module is a part of the model."""
        return id(module) in self._modules

    # ------------------------------------------------------------------ around a step

    def before_step(self) -> None:
        """Give the step the worker's own weights."""
        self.hide()
        self._writes.before_step()

    def after_step(self, workers: Workers, step: int, is_due: bool) -> None:
        """Follow the new values; a collective conversion of them happens only if it ``is_due``."""
        self._method = workers.method
        self._step = step
        self._has_new_writes = False
        was_retired = not self.is_current
        self.is_current = True
        if not self.is_enabled:
            return
        if was_retired:
            self.enable()
        is_stale = is_due or self._is_exact  # the true mean serves for one step only
        self._source = source = workers.common_values()
        self._is_exact = False
        self._writes.note(self.weights.tensors(source.x), workers.writes)
        self._values_age += 1
        with self.mean.changing():
            if not self.weights.needs_all_shards:
                self._values = None
            elif is_stale or self._values is None:
                self.mean.withdraw()
                self._values = None  # so that only one of them takes memory at a time
                self._values = self._converted(source.rows())
                self._values_age = 0
            self._offer()

    def renew(self, workers: Workers, step: int) -> None:
        """Follow weights that all ranks have got outside of a step; collective."""
        self._renewals += 1
        self.after_step(workers, step, is_due=True)

    def _offer(self) -> None:
        """Offer the weights themselves, if a rank cannot derive them from the masters alone."""
        assert self._source is not None
        tensors, base = self._source.x.tensors, self._source.rows
        if self.weights.needs_all_shards:
            tensors = self.weights.tensors(self._source.x)
            base = partial(_own_rows, self._values or [], {})
        rows = partial(_own_rows, tensors, self._set_aside)
        self.mean.offer(Offer(self._step + self._renewals, rows, base, self.statistics.own))

    def use_mean(self, rows: list[Tensor]) -> None:
        """Let the true mean serve until the next step; collective over a worker's ranks."""
        self.hide()
        if self._source is not None:
            values = self._converted(rows)
            self._values = values and [each.cpu() for each in values]
            self._values_age = 0
            self._source = self._source._replace(age=0)
            self._is_exact = True
            self.mean.withdraw()

    def note_equal(self) -> None:
        """Take note that all workers hold their mean, so that nothing has to be put in place."""
        self.forget()
        self.mean.withdraw()

    def forget(self) -> None:
        """Keep the weights that are in place, and show no others before the next step."""
        self._swapped = None
        self._set_aside.clear()
        self._source = None
        self._values = None
        self._writes = ScriptWrites()

    def _converted(self, rows: list[Tensor] | None) -> list[Tensor] | None:
        assert self._source is not None
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            without_autocast(),
            self._writes.unnoticed(),
            self.mean.changing(),
        ):
            return rows and self.weights.convert(self._source.x, rows)

    # ------------------------------------------------------------------ the swap

    def show(self, is_whole_read: bool = False) -> None:
        """Put the workers' mean in place, or for a routine read what they have in common anyway."""
        source = self._source
        if source is None or getattr(self._optimizer(), "_is_stepping", False):
            return
        mean = self._fetch(is_whole_read)
        if (self._swapped is not None and mean is self._shown) or self._has_merged_adapters():
            return
        self.hide()
        self._shown = mean
        is_converted = self._values is not None or self.weights.needs_all_shards
        if mean is None:
            values = self._values if is_converted else self._converted(source.rows())
        else:
            values = mean.rows if is_converted else self._converted(mean.rows)
        age = source.age + (self._values_age if is_converted else 0)
        self._swapped = []
        with self._writing():
            writes = self._writes.find()
            weights = zip(self.weights.tensors(source.x), values, strict=True) if values else ()
            pairs = unwritten(weights, writes, age, self._has_new_writes)
            if values and len(pairs) < len(values) and any(w.is_routine for w in writes.values()):
                say_on_rank_0(_REWRITTEN)
            if all(each.steps > self.statistics.age(self._step) for each in writes.values()):
                pairs += self.statistics.common_values(mean.statistics if mean else ())
            for tensor, common in pairs:
                self._swap(tensor, common)

    @torch.inference_mode(False)
    @torch.no_grad()
    def _fetch(self, is_whole_read: bool) -> Mean | None:
        """Return the workers' mean, unless this read has to do without a message."""
        if not self._reads.wants_mean(self._step, is_whole_read, self._method):
            return None
        try:
            return self.mean.fetch()
        except OSError as error:
            say(f"The script reads an older model than the workers' mean, because {error}.")
            return None

    def _has_merged_adapters(self) -> bool:
        """Tell whether PEFT has merged this worker's adapters into a weight."""
        return any(vars(each).get("merged_adapters") for each in self._modules.values())

    def _swap(self, tensor: Tensor, common: Tensor) -> None:
        assert self._swapped is not None
        place = storage_of(tensor)
        own = place.clone()
        overwrite(place, common)
        self._swapped.append(_Swapped(tensor, common, own))
        self._set_aside[id(tensor)] = own

    def hide(self) -> None:
        """Restore this worker's own values, except where the script has written others."""
        if self._swapped is None:
            return
        with self._writing():
            for tensor, common, own in self._swapped:
                place = storage_of(tensor)
                if place.shape == own.shape and _are_identical(place, common.to(place)):
                    overwrite(place, own)
                else:
                    self._has_new_writes |= isinstance(tensor, nn.Parameter)
            self._swapped = None
            self._set_aside.clear()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Change weights in training mode, because some layers merge them in ``eval()``."""
        modes = Modes(self._models)
        in_training_mode: Callable[[], Any] = modes.training if modes.written else nullcontext
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            without_autocast(),
            self.mean.changing(),
            in_training_mode(),
        ):
            yield
            self.weights.refresh()


class _Holder(WeakHook):
    """A hook that does nothing, and by which a model keeps its common model alive."""

    __slots__ = ("_common_model",)

    def __init__(self, common_model: CommonModel) -> None:
        self._common_model = common_model

    def __call__(self, *_: Any) -> None:
        """Do nothing."""


def _own_rows(tensors: list[Tensor], set_aside: dict[int, Tensor]) -> list[Tensor]:
    return [set_aside.get(id(each), storage_of(each)).reshape(-1) for each in tensors]


def _are_identical(first: Tensor, second: Tensor) -> bool:
    return torch.equal(bits_of(first), bits_of(second))
