"""Puts the workers' common model in the place of this worker's own, while a script looks at it.

That is no collective call, so one rank may do it alone. The worker's own weights return before the
next training pass, bitwise, and with the script's writes.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn

from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.mean_model.modes import Modes
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import WeakHook
from consensus_opt.prefix.guarantees import obstacles
from consensus_opt.prefix.guarantees.habits import Habits
from consensus_opt.prefix.guarantees.statistics import Statistics
from consensus_opt.prefix.guarantees.weights import Weights, storage_of
from consensus_opt.prefix.guarantees.writes import Call, UnseenWrites, Weight, fingerprint
from consensus_opt.prefix.notices import say
from consensus_opt.rounds.common_values import CommonValues, keeps_mean
from consensus_opt.rounds.mean_on_request import Mean, MeanOnRequest, Offer
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.transports.tensors import without_autocast


class CommonModel:
    """The common model of one optimizer's parameters. It outlives the optimizer, in the model.

    Attributes:
        mean: Fetches the workers' mean, and serves this worker's part of it.
        is_current: False once a later optimizer has taken over the parameters.
        watched: The weights whose uses can be seen.
        obstacle: Why the rule has not held on this rank, if so.
        written: A checksum of the script's writes so far; it may be on a GPU.
    """

    def __init__(
        self, optimizer: ConsensusOptimizer, weights: Weights, statistics: Statistics
    ) -> None:
        self.is_current = False
        self.weights = weights
        self.statistics = statistics
        self.mean = MeanOnRequest()
        self.watched: list[Tensor] = []
        self.obstacle = ""
        self.written: Any = 0
        self._habits = Habits(optimizer.method)
        self._optimizer = ref(optimizer)
        self._models = list(optimizer.models)
        self._modules = {id(each): each for model in self._models for each in model.modules()}
        self._merges_in_eval = bool(Modes(self._models).written)
        self._tensors: list[Tensor] = []
        self._positions: dict[int, int] = {}
        self._unseen = UnseenWrites()
        self._source: CommonValues | None = None  # converted ahead if that needs all shards
        self._renewals = 0
        # What follows holds until the next step. The keys of the first are means, or None.
        self._common: dict[int, list[Tensor] | None] = {}
        self._true_mean: list[Tensor] | None = None
        self._used: dict[int, Weight] = {}
        self._lasting: dict[int, tuple[Call, ...]] | None = None
        self._statistics: tuple[Mean | None, list[Weight]] | None = None
        self._is_shown = False
        self._set_aside: dict[int, Tensor] = {}
        optimizer.mean_model.set_aside = self._set_aside
        self._hooks = ExitStack()

    def _attach(self) -> None:
        """Live for as long as the model does."""
        self.is_current = True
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
            self._offer()

    def retire(self) -> None:
        """Free the common model, because the weights no longer follow from it."""
        self.hide()
        self.note_equal()
        self.is_current = False
        self._hooks.close()

    def retire_if_within(self, held: set[int]) -> None:
        """Retire if another optimizer, which holds these ids, trains all of its parameters."""
        if self._source is None or held.issuperset(map(id, self._source.x.tensors)):
            self.retire()

    @property
    def lacks_mean(self) -> bool:
        """Whether the true mean would be another model than the present one."""
        return self._source is not None and self._true_mean is None

    @property
    def has_values(self) -> bool:
        """Whether the method has common values at present."""
        return self._source is not None and self._source.rows() is not None

    @property
    def is_available(self) -> bool:
        """Whether it may take the worker's place now."""
        return self._source is not None and not getattr(self._optimizer(), "_is_stepping", False)

    def is_in(self, module: nn.Module) -> bool:
        """Tell whether this module holds a part of the model."""
        return any(id(each) in self._modules for each in module.modules())

    # ------------------------------------------------------------------ around a step

    def begin_training(self) -> None:
        """Take note of a training pass. Later writes, as SAM's, are the optimizer's business."""
        if self._lasting is None:
            self._lasting = {key: each.writes for key, each in self._used.items()}
            self._unseen.skip()

    def before_step(self) -> None:
        """Give the step the worker's own weights, and take stock of the writes since the last."""
        self.hide()
        if self._used:
            self.statistics.note()  # a teacher in training mode may have come last
        for key, weight in self._used.items():
            writes = weight.writes if weight.is_replaced else (self._lasting or {}).get(key, ())
            self.written = sum(map(fingerprint, writes), self.written)
            self._habits.note_writes(weight, {each.name for each in writes})
        if self._habits.keeps_replacing:
            self.obstacle = obstacles.REPLACES
        self._end_turn()

    def _end_turn(self) -> None:
        self._common = {}
        self._true_mean = None
        self._used = {}
        self._lasting = None
        self._statistics = None
        self._is_shown = False
        with self.mean.changing():
            self._set_aside.clear()

    def after_step(self, workers: Workers, step: int, is_due: bool) -> None:
        """Follow the new values; a collective conversion of them happens only if it ``is_due``."""
        self._habits.step, self._habits.method = step, workers.context.method
        if not self.is_current:
            self._attach()
        source = workers.keeper.common_values()
        if (tensors := self.weights.tensors(source.x)) is not self._tensors:
            self._tensors = tensors
            self._positions = {id(each): position for position, each in enumerate(tensors)}
            self.watched = tensors if self.weights.has_whole_tensors else []
        self._unseen.note(tensors, workers.state.writes)
        with self.mean.changing():
            self.mean.withdraw()
            if not self.weights.needs_all_shards:
                self._source = source
            elif self._source is not None and self.has_values and not is_due:
                self._source = CommonValues(source.x, self._source.rows, self._source.age + 1)
            else:
                self._source = source  # this frees the last conversion before the next is made
                values = self._converted(source.rows())
                rows = values and [each.flatten() for each in values]
                self._source = source._replace(rows=lambda: rows)
            self._offer()

    def renew(self, workers: Workers, step: int) -> None:
        """Follow weights that all ranks have got outside of a step; collective."""
        self.hide()
        self._end_turn()
        self._renewals += 1
        self.after_step(workers, step, is_due=True)
        self._unseen.note(self._tensors, Writes())  # streaming's checksums are of the last step

    def _offer(self) -> None:
        """Offer the weights themselves, if a rank cannot derive them from the masters alone."""
        assert self._source is not None
        tensors = self._tensors if self.weights.needs_all_shards else self._source.x.tensors
        rows = partial(_own_rows, tensors, self._set_aside)
        turn = self._habits.step + self._renewals
        method = self._habits.method
        is_coarse = method.follows_link and not keeps_mean(method)  # kept means differ by rounding
        self.mean.offer(Offer(turn, rows, self._source.rows, self.statistics.own, is_coarse))

    def use_mean(self, rows: list[Tensor]) -> None:
        """Let the true mean serve until the next step; collective over a worker's ranks."""
        self.hide()
        self._true_mean = [each.cpu() for each in self._converted(rows) or ()]
        self.mean.withdraw()

    def note_equal(self) -> None:
        """Take note that all workers hold their mean, so that nothing has to be put in place."""
        self.forget()
        self.mean.withdraw()

    def forget(self) -> None:
        """Keep the weights that are in place, and show no others before the next step."""
        self._end_turn()
        self._source = None

    # ------------------------------------------------------------------ the swap

    def show(self) -> None:
        """Put all of the common model in place."""
        self._look_for_unseen_writes()
        mean = self._fetch(None)
        if not (self._is_shown and self._statistics and self._statistics[0] is mean):
            with self._swapping_all():
                self._show(self._tensors, mean, self._has_merged_adapters)
            self._is_shown = True

    def use(self, call: Call, tensors: list[Tensor]) -> None:
        """Prepare for a call that reads these tensors, and may write the first of them."""
        read = [each for each in tensors if id(each) in self._positions]
        if not read:
            return
        self._look_for_unseen_writes()
        written = None
        if self._source is not None and call.is_repeatable_write and read[0] is tensors[0]:
            written = self._weight(read[0])
            if written.shown is not None or not written.needs_common(call):
                read = [each for each in read if each is not written.tensor]
        if read:
            mean = self._fetch(call)
            with self._swapping():
                self._show(read, mean, lambda: self._merges_in_eval or self._has_merged_adapters())
        if written is not None:
            with self._swapping():
                written.record(call)

    def note_result(self, tensor: Tensor, call: Call, result: Any) -> None:
        if id(tensor) in self._used:
            self._used[id(tensor)].note_result(call, result)

    def hide(self) -> None:
        """Restore this worker's own values."""
        if self._statistics is not None:
            with self._swapping_all():
                for each in *self._used.values(), *self._statistics[1]:
                    each.hide()
        self._statistics = None
        self._common = {}
        self._is_shown = False

    def _weight(self, tensor: Tensor) -> Weight:
        if id(tensor) not in self._used:
            self._used[id(tensor)] = Weight(tensor, self._set_aside)
        return self._used[id(tensor)]

    def _show(
        self, tensors: list[Tensor], mean: Mean | None, is_merged: Callable[[], bool]
    ) -> None:
        """A layer that has merged its adapters keeps the values that it will take out again."""
        if not (values := self._common_values(mean)):
            return
        for tensor in tensors:
            weight = self._weight(tensor)
            common = values[self._positions[id(tensor)]]
            if weight.shown is None or weight.shown is common or not is_merged():
                weight.show(common)
        if self._statistics is None or self._statistics[0] is not mean:
            self._is_shown = False
            for each in self._statistics[1] if self._statistics else ():
                each.hide()
            self._statistics = mean, []
            for buffer, common in self.statistics.common_values(mean.statistics if mean else ()):
                self._statistics[1].append(weight := Weight(buffer, {}))
                weight.show(common)

    def _has_merged_adapters(self) -> bool:
        return any(vars(each).get("merged_adapters") for each in self._modules.values())

    def _look_for_unseen_writes(self) -> None:
        """Give up the common model after a write that it lacks."""
        if self._unseen.are_found():
            self.obstacle = obstacles.UNSEEN_WRITES
            self.forget()

    @torch.inference_mode(False)
    @torch.no_grad()
    def _fetch(self, call: Call | None) -> Mean | None:
        """Return the workers' mean, unless this read has to do without a message."""
        if self._source is None or not self._habits.wants_mean(call, self._source.age):
            return None
        try:
            return self.mean.fetch()
        except OSError as error:
            say(f"The script reads an older model than the workers' mean, because {error}.")
            return None

    def _common_values(self, mean: Mean | None) -> list[Tensor] | None:
        """Return the values of this mean, or else those that the workers have in common anyway."""
        if self._source is not None and id(mean) not in self._common:
            rows = self._true_mean or (self._source.rows() if mean is None else mean.rows)
            is_converted = self._true_mean or self.weights.needs_all_shards
            self._common[id(mean)] = rows if is_converted else self._converted(rows)
        return self._common.get(id(mean))

    def _converted(self, rows: list[Tensor] | None) -> list[Tensor] | None:
        assert self._source is not None
        with self._swapping():
            return rows and self.weights.convert(self._source.x, rows)

    @contextmanager
    def _swapping(self) -> Iterator[None]:
        with torch.inference_mode(False), torch.no_grad(), without_autocast(), self.mean.changing():
            yield

    @contextmanager
    def _swapping_all(self) -> Iterator[None]:
        """Change weights in training mode, because some layers merge them in ``eval()``."""
        modes = Modes(self._models).training() if self._merges_in_eval else nullcontext()
        with self._swapping(), modes:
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
