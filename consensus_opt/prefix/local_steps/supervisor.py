"""Surrounds the steps of an optimizer with local steps, for a script that knows nothing of them.

Each such optimizer has a *supervisor*. It keeps the common model (the workers' mean as of the
latest round) in the weights, and swaps the worker's own weights in for training passes and steps.
It also checks that the script works with local steps, and otherwise makes the job fall back on
identical workers, or raises an error.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from consensus_opt.compression.parameters import model_compressor
from consensus_opt.gradient_sync.low_rank.passes import Passes
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import WeakHook, patched, wrap
from consensus_opt.prefix.local_steps import obstacles
from consensus_opt.prefix.local_steps.common_model import CommonModel
from consensus_opt.prefix.local_steps.step_hooks import Calls, postponed_hooks
from consensus_opt.prefix.local_steps.weights import Weights, storage_of, unnoticed_by_autograd
from consensus_opt.prefix.options import Options
from consensus_opt.prefix.watchdog.collectives import ScriptCollectives
from consensus_opt.rounds.latest_mean import Mean, computes_mean
from consensus_opt.rounds.monitoring.script_check import ScriptCheck

_MISSED_PASSES = 3
"""The job falls back after this many steps in a row in which no training pass was seen.

After each miss, modules further inside the model are watched too.
"""
_IDLE_PASSES = 64
"""An optimizer counts as unused after this many backward passes beyond twice its usual number."""

SUPERVISORS: WeakKeyDictionary[Supervisor, None] = WeakKeyDictionary()
"""The supervisors of this process, as a set that has the same order on all ranks."""


class Job(Protocol):
    """What a supervisor needs of a ``PrefixedJob``."""

    options: Options
    collectives: ScriptCollectives

    def fall_back(self, reason: str) -> None: ...


def has_common_model(method: Method) -> bool:
    """Tell whether the script gets a common model under this method.

    Methods that send the model in one bit have none: a mean would cost too much beside such small
    messages.
    """
    return model_compressor(method.compress) is None


def steps_between_means(method: Method) -> float:
    """Return the most steps for which the common model of a method stays as it is."""
    period = getattr(method.timing, "period", math.inf)
    return period if computes_mean(method) else period * _rounds_between_means(method)


def _rounds_between_means(method: Method) -> int:
    """Return the number of rounds between two means, for a method whose rounds give no mean.

    Gossip and streamed rounds need an extra all-reduce for it, which adds up to a quarter to their
    bytes.
    """
    return max(8, 4 * method.cycle)


@contextmanager
def own_weights() -> Iterator[None]:
    """Return a block in which all models of this process have the worker's own weights."""
    with ExitStack() as stack:
        for supervisor in list(SUPERVISORS):
            stack.enter_context(supervisor.own_weights())
        yield


class Supervisor:
    """Keeps the common model of one optimizer, and checks that the script suits local steps.

    The optimizer keeps its supervisor alive. The supervisor does nothing until the optimizer takes
    a local step.

    Args:
        job: The job, which may fall back on identical workers.
        number: Identifies the optimizer on all ranks.
        optimizer: The optimizer whose steps are supervised.
        weights: The tensors with which the optimizer's model computes.
        on_start: A function to call in the first local step.
    """

    def __init__(
        self,
        job: Job,
        number: int,
        optimizer: ConsensusOptimizer,
        weights: Weights,
        on_start: Callable[[], None],
    ) -> None:
        self.number = number
        self.optimizer = optimizer
        self.common_model = CommonModel(weights)
        self._job = job
        self._workers = workers = optimizer.workers
        self._weights = weights
        self._on_start = on_start
        self._tensors: list[Tensor] = []
        self._passes = Passes(self._training_pass)
        self._update: obstacles.UpdateWatch | None = None
        self._undo = ExitStack()
        self._is_in_step = False
        self._is_in_pass = False  # Lightning's manual optimization takes its steps inside of one
        self._is_exact = False  # whether the common model is the mean after the latest step
        self._is_new = False  # whether the common model has got new values since the last sample
        self._sample: obstacles.WeightSample | None = None
        self._checksum: Callable[[], int] | None = None
        self._backward_passes = 0  # since the last step
        self._usual_passes = 0
        self._missed_passes = 0
        self._has_gradients = False
        SUPERVISORS[self] = None
        workers.own.configure(is_supervised=True)
        workers.own_weights = self.own_weights
        workers.after_loading = self.take_mean_anew
        optimizer._surround_step = self._begin_step
        optimizer._fall_back.on_risk = self._fall_back
        optimizer.mean_model.set_aside = self.common_model.set_aside

    def remove(self) -> None:
        """Leave the common model in the weights, and the optimizer as it was."""
        self.common_model.release()
        self._passes.remove()
        self._undo.close()
        self._workers.own_weights = nullcontext
        self._workers.after_loading = lambda: None
        self.optimizer._surround_step = None
        self.optimizer._fall_back.on_risk = None
        SUPERVISORS.pop(self, None)

    def _start(self) -> None:
        """Prepare for local steps; collective."""
        workers, optimizer = self._workers, self.optimizer
        collectives = self._job.collectives
        self._update = obstacles.UpdateWatch(workers.engine, collectives, _ranks_of_worker(workers))
        self._undo.callback(setattr, optimizer.mean_model, "around", optimizer.mean_model.around)
        wrap(optimizer.mean_model, "around", self._around_mean_model)
        for module in nn.ModuleList(optimizer.models).modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
                hook = WeakHook(self._note_loaded_weights)
                handle = module.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
                self._undo.enter_context(handle)
        self._undo.enter_context(optimizer.register_load_state_dict_post_hook(self._note_state))
        self._on_start()

    def _note_loaded_weights(self, *_: object) -> None:
        self.common_model.has_loaded_weights = True

    def _note_state(self, _: object) -> None:
        self.common_model.has_loaded_state = True

    @property
    def _check(self) -> ScriptCheck:
        """The facts about the script that the ranks compare in the header of each round.

        Identical workers send no such headers, so for them this is a new, empty object.
        """
        rounds = self._workers.rounds
        return ScriptCheck() if rounds is None else rounds.context.diagnostics.script

    def _take_latest_mean(self) -> Mean | None:
        rounds = self._workers.rounds
        return None if rounds is None else rounds.context.latest_mean.take()

    # ------------------------------------------------------------------ the common model

    def _keep_weights(self) -> None:
        """Give the common model the weights that the optimizer trains by now."""
        if self._update is None:
            self._start()
        tensors = self._weights.tensors(self._workers.parameters())
        are_others = list(map(id, tensors)) != list(map(id, self._tensors))
        if are_others:
            self._tensors = list(tensors)
            self._passes.find(self._workers.engine.weights() or tensors)
        if are_others or not self.common_model.is_kept:
            self.common_model.keep(tensors)

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Return a block with the worker's own weights. A round in it renews the common model."""
        with self.common_model.own_weights():
            yield
            mean = self._take_latest_mean()
            if mean is not None and self.common_model.is_kept:
                with torch.no_grad():
                    values = self._weights.convert(*mean)
                self.common_model.update(self._weights.tensors(mean.parameters), values)
                self._is_new = True

    @contextmanager
    def _around_mean_model(
        self, around: Callable[[bool], AbstractContextManager[object]], is_permanent: bool
    ) -> Iterator[None]:
        """Surround ``averaged()`` and ``synchronize()``, which need the workers' own weights."""
        with self.own_weights(), around(is_permanent):
            yield
            if is_permanent:
                self.common_model.release()

    def take_mean(self) -> None:
        """Make the workers' present mean the common model, unless it is already; collective.

        The running statistics keep their mean too, because training does not read them.
        """
        is_needed = self._workers.has_rounds and not self._is_exact
        if not is_needed or self.optimizer.mean_model.in_place is not None:
            return
        self._keep_weights()
        with (
            unnoticed_by_autograd(self.optimizer.models),
            self._weights.writable(),
            self.own_weights(),
            self.optimizer.averaged(),
        ):
            self.common_model.update(self._tensors, map(storage_of, self._tensors))
            self._take_latest_mean()  # a delayed round has an older one
            means = [statistic.clone() for statistic in self._running_statistics()]
        for statistic, mean in zip(self._running_statistics(), means, strict=True):
            statistic.data.copy_(mean)
        self._is_exact = self._is_new = True

    def _running_statistics(self) -> list[Tensor]:
        buffers = nn.ModuleList(self.optimizer.models).named_buffers()
        return [
            buffer for name, buffer in buffers if name.endswith(("running_mean", "running_var"))
        ]

    def take_mean_anew(self) -> None:
        """Reset the checks of the script, and take the workers' mean again; collective.

        Call it after each worker has loaded its own weights, and after ``hvd.join()``.
        """
        self._is_exact = False
        self._sample = self._checksum = None
        self._has_gradients = False
        self._check.reset()
        if self.optimizer.clock:
            self.take_mean()

    # ------------------------------------------------------------------ a training pass

    @contextmanager
    def _training_pass(self, is_backward: bool) -> Iterator[None]:
        if is_backward:
            self._begin_backward()
        with self.common_model.training_pass(is_backward), patched(self, _is_in_pass=True):
            yield
        if is_backward:
            self._has_gradients = self._finds_gradients()

    def _begin_backward(self) -> None:
        self._backward_passes += 1
        if self._has_gradients and not self._finds_gradients():
            self._check.discarded_passes += 1
        if self._backward_passes > 2 * self._usual_passes + _IDLE_PASSES:
            self.common_model.drop()

    def _finds_gradients(self) -> bool:
        return any(tensor.grad is not None for tensor in self._tensors)

    # ------------------------------------------------------------------ a step

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _begin_step(self) -> Callable[[bool], None] | None:
        """Put the worker's own weights in place, and return the function that ends the step.

        Return None if this call needs no supervision, as when it only accumulates gradients.
        """
        workers = self._workers
        is_needed = workers.has_rounds or self.common_model.is_kept
        if self._is_in_step or not (is_needed and workers.engine.begin_step()):
            return None
        expects_pass = self.common_model.is_kept and not self._is_in_pass
        expects_pass &= bool(workers.engine.weights()) or self._finds_gradients()
        if workers.has_rounds:
            self._prepare_local_step()
        due: Calls = []
        with ExitStack() as block:
            if not workers.engine.weights():  # DeepSpeed has yet to copy what a hook writes
                for optimizer in self.optimizer, self.optimizer.inner:
                    block.enter_context(postponed_hooks(optimizer, due))
            block.enter_context(self.own_weights())
            block.callback(setattr, self, "_is_in_step", False)
            self._is_in_step = True
            return partial(self._end_step, block.pop_all(), due, expects_pass)

    def _prepare_local_step(self) -> None:
        workers = self._workers
        if has_common_model(self.optimizer.method):
            self._keep_weights()
            self._compare_common_model()
        elif self._update is None:
            self._start()
        assert self._update is not None
        self._update.begin_step()
        rule = workers.own.route.broadcasts_buffers()
        self.optimizer.mean_model.other_buffers = "local" if rule is False else "rank 0"

    def _compare_common_model(self) -> None:
        """Give the rounds' headers a checksum of each new common model, as the script has left it.

        The ranks compare the checksums, to notice a script that changes the weights differently on
        each rank.
        """
        if self._checksum is not None:
            self._check.model = self._checksum()
            self._checksum = None
        if self._sample is not None and not self._is_in_pass:
            self._checksum = self._sample.start_checksum()
            self._sample = None

    def _sample_new_model(self) -> None:
        """Sample a new common model before the script sees it.

        The sample also covers parameters outside of the optimizer, which the script may update by
        hand.
        """
        if self._is_new and self.common_model.is_kept and not self._is_in_pass:
            workers = self._workers
            others = workers.context.inventory.untrained().values()
            is_averaged = workers.own.route.averages_whole_model
            by_hand = [p for p in others if is_averaged and p.requires_grad]
            self._sample = obstacles.WeightSample([*self._tensors, *by_hand])
        self._is_new = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_step(
        self, block: ExitStack, due: Calls, expects_pass: bool, is_complete: bool
    ) -> None:
        """Put the common model back, and after a complete step run the postponed hooks."""
        with block:
            self._is_exact = self._has_gradients = False
            if is_complete:
                self._count_passes(expects_pass)
                self._after_step()
        if is_complete:
            self._sample_new_model()
            for call in due:
                call()

    def _count_passes(self, expects_pass: bool) -> None:
        if self._backward_passes:
            self._missed_passes = 0
        elif expects_pass:
            self._missed_passes += 1
            self._passes.find(self._workers.engine.weights() or self._tensors, has_missed=True)
        self._usual_passes = max(self._usual_passes, self._backward_passes)
        self._backward_passes = 0
        self._passes.end_step()

    def _after_step(self) -> None:
        workers, method = self._workers, self.optimizer.method
        if not (workers.has_rounds and has_common_model(method)):
            self.common_model.release()
        if not workers.has_rounds:
            return
        if self._check.have_steps_differed:
            raise obstacles.refusal(workers, obstacles.STEPS_DIFFER)
        if self._check.have_models_differed:
            raise obstacles.refusal(workers, obstacles.MODELS_DIFFER)
        if (reason := self._obstacle()) or not self._job.options.has_local_steps:
            self._fall_back(reason)
        elif self._is_mean_due():
            self.take_mean()

    def _is_mean_due(self) -> bool:
        method = self.optimizer.method
        if computes_mean(method) or not self.common_model.is_kept:
            return False
        return self.optimizer.clock % steps_between_means(method) == 0

    # ------------------------------------------------------------------ identical workers

    def _obstacle(self) -> str:
        """Return why this script cannot go on with local steps, or an empty text."""
        if self._update is not None and self._update.has_communicated:
            return obstacles.COMMUNICATES
        if self._missed_passes >= _MISSED_PASSES:
            return obstacles.HIDES_PASS
        if self.optimizer.mean_model.has_modes:
            return obstacles.HAS_MODES
        return self._workers.own.route.obstacle()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _fall_back(self, reason: str) -> None:
        """Go on with identical workers; collective. The job's other optimizers follow."""
        workers = self._workers
        self._job.fall_back(reason)
        shares_work = reason == obstacles.COMMUNICATES and workers.engine.lr() > 0
        if shares_work and not obstacles.workers_differ(workers):
            workers.own.are_identical = True  # a rank's share of the state has no mean
        self.optimizer.set_method(self._job.options.method)
        self.common_model.release()
        self._passes.remove()


def _ranks_of_worker(workers: Workers) -> set[int]:
    levels: Any = workers.context.transport.levels()
    *inside, across = levels
    parts = [level for level in (*inside, workers.shards) if level.size > 1]
    return {across.job_ranks[across.rank], *(rank for part in parts for rank in part.job_ranks)}
