"""Decides from the ranks' reports that the rule cannot hold, and repairs what has parted."""

from typing import Any, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from consensus_opt.gradient_sync.identical import average_differing, make_identical
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import patched
from consensus_opt.prefix.guarantees import obstacles
from consensus_opt.prefix.guarantees.averages import MovingAverages
from consensus_opt.prefix.guarantees.channel import Report
from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.prefix.guarantees.script import ScriptHooks
from consensus_opt.prefix.options import Options
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.tensors import without_autocast

_UNSEEN_PASSES = 3
"""One or two may come before a gradient has shown which uses of the weights train."""


class Job(Protocol):
    """What the guarantees need of a ``PrefixedJob``."""

    options: Options
    script: ScriptHooks
    training: Any

    def fall_back(self, reason: str) -> None: ...
    def resume_watch(self, models: Any) -> None: ...


class FallBack:
    """Lets one optimizer go on with the identical workers of quantized gradients.

    Attributes:
        reason: The obstacle that all ranks know of, if any.
    """

    def __init__(self, job: Job, optimizer: ConsensusOptimizer, common_model: CommonModel) -> None:
        self.reason = ""
        self.unaveraged = obstacles.UnaveragedParameters()
        self._job = job
        self._script = script = job.script
        self._optimizer = optimizer
        self._workers = workers = optimizer.workers
        self._common_model = common_model
        self._ranks = ranks = _ranks_of_worker(workers)
        self.update = obstacles.UpdateWatch(workers.engine, script.collectives, ranks)
        self._averages = MovingAverages(script.trained, self.unaveraged)
        self._hook: RemovableHandle | None = None
        self._stepped: dict[Optimizer, None] = {}  # the optimizers that this hook has seen
        self._known_trained = 0
        self._passes = 0  # the script's training passes, until the last step
        self._steps_without_pass = 0

    def before_local_step(self) -> None:
        """Find the parameters that no optimizer holds."""
        self.update.begin_step()
        trained = self._script.trained
        if self._known_trained != len(trained):
            self._known_trained = len(trained)
            candidates = [p for p in self._averaged_parameters() if p not in trained]
            self.unaveraged.watch(candidates)

    def _averaged_parameters(self) -> list[Tensor]:
        """Return the other parameters that the plain library would keep equal on all ranks."""
        workers = self._workers
        if workers.keeper.route.averages_whole_model:
            return list(workers.context.inventory.untrained().values())
        if any(True for model in self._optimizer.models for _ in model.parameters()):
            return []
        # The optimizer holds no parameter of any module, so it may hold their master copies.
        return [p for module in self._script.trained_modules for p in module.parameters()]

    def after_step(self) -> None:
        """Count the steps in a row whose training pass nobody has seen."""
        passes = self._script.passes.count
        self._steps_without_pass = (self._steps_without_pass + 1) * (passes == self._passes)
        self._passes = passes

    def report(self, with_averages: bool) -> Report:
        """Return what this rank has found."""
        script = self._script
        obstacle = self._common_model.obstacle
        if self.update.has_communicated:
            obstacle = obstacles.COMMUNICATES
        elif max(self._steps_without_pass, script.passes.compiled) >= _UNSEEN_PASSES:
            obstacle = obstacles.HIDES_PASS
        others = (each for each in script.other_modules if each not in script.trained_modules)
        averages = with_averages and self._averages.checksum([*self._optimizer.models, *others])
        return Report(
            obstacle=obstacles.REPORTED.index(obstacle),
            trains_unaveraged=self.unaveraged.are_trained,
            written=self._common_model.written,
            averages=averages,
        )

    def find_reason(self, reports: Report) -> str:
        """Return the obstacle that these show; under gossip the script knows that ranks differ."""
        found = {obstacles.REPORTED[each] for each in reports.obstacle}
        if obstacles.COMMUNICATES in found:
            return obstacles.COMMUNICATES
        if any(reports.trains_unaveraged):
            return obstacles.UNAVERAGED
        if self._optimizer.method.topology is not None:
            return ""
        size = len(self._ranks)  # each of them may hold another shard
        if reports.written[size:] != reports.written[:-size]:
            return obstacles.WRITES_DIFFER
        if all(reports.averages) and reports.averages[size:] != reports.averages[:-size]:
            return obstacles.AVERAGES_DIFFER
        return max(found)

    def is_due(self) -> bool:
        """Tell whether there is an obstacle, or another optimizer has met one."""
        self.reason = self.reason or self._workers.keeper.route.obstacle()
        return bool(self.reason) or not self._job.options.has_local_steps

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @without_autocast()
    def run(self) -> None:
        """Change the method between two steps; collective."""
        workers = self._workers
        self._job.fall_back(self.reason)
        self._common_model.statistics.repair()
        shares_work = self.reason == obstacles.COMMUNICATES and workers.engine.lr() > 0
        if shares_work and not obstacles.workers_differ(workers):
            workers.keeper.are_identical = True  # a rank's share of the state has no mean
        self._optimizer.set_method(self._job.options.method)
        context = workers.context_for(self._optimizer.inner)
        levels = context.transport.levels()
        may_train_others = bool(self.unaveraged.trained)
        with context.guard.hold():
            average_differing(context, self._averages.moved(levels))
            for level in *levels, context.shards:
                may_train_others = bool(gather_numbers(level, [may_train_others]).any())
        if may_train_others and self.reason != obstacles.JOINS:  # there a rank may not step again
            self._hook = register_optimizer_step_post_hook(self._note_optimizer)
        self.reason = ""
        self._common_model.note_equal()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _note_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        if not isinstance(optimizer, ConsensusOptimizer):
            self._stepped[optimizer] = None

    def repair_master_copies(self) -> None:
        """Average the copies of unaveraged parameters, their state and the model; collective.

        That waits for the step after ``run``. By then all optimizers of such copies have shown
        themselves, and have applied their last local gradient.
        """
        if self._hook is None:
            return
        self._hook.remove()
        self._hook = None
        optimizer, trained = self._optimizer, self.unaveraged.trained
        shapes = {each.shape for each in trained}
        for other in {optimizer.inner: None} | self._stepped:
            outside = [p for p in Engine(other).parameters() if p not in self._script.trained]
            is_flat = sum(map(Tensor.numel, outside)) == sum(map(Tensor.numel, trained))
            if copies := [each for each in outside if is_flat or each.shape in shapes]:
                context = self._workers.context_for(other)
                with context.guard.hold():
                    average_differing(context, copies)
                make_identical(context, copies, scalers=[], counters=[])
        self._stepped.clear()
        with patched(optimizer, _is_stepping=False):  # no other hook has run yet
            ConsensusOptimizer.synchronize(optimizer)  # under Horovod that name is for gradients


def _ranks_of_worker(workers: Workers) -> set[int]:
    levels: Any = workers.context.transport.levels()
    *inside, across = levels
    parts = [each for each in (*inside, workers.shards) if each.size > 1]
    return {across.job_ranks[across.rank], *(rank for each in parts for rank in each.job_ranks)}
