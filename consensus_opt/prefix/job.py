"""What the patches of ``consensus-opt run`` share: the options, and a check of the ranks."""

import json
import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple
from weakref import ref

import torch.distributed as dist
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.backends import departures, launcher, lifelines, process_groups
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.stores import machine
from consensus_opt.errors import PeerError
from consensus_opt.gradient_sync.hook import compare_options
from consensus_opt.methods import Method
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.prefix import kept_workers, streaming
from consensus_opt.prefix.last_step import Training
from consensus_opt.prefix.local_steps.supervisor import SUPERVISORS, Supervisor
from consensus_opt.prefix.local_steps.weights import Weights
from consensus_opt.prefix.losses import ScriptLosses
from consensus_opt.prefix.notices import (
    NOTICE_SECONDS,
    Logs,
    explain_wait_for_gradients,
    place,
    say,
    say_on_rank_0,
)
from consensus_opt.prefix.options import Options
from consensus_opt.prefix.watchdog.collectives import ScriptCollectives
from consensus_opt.prefix.watchdog.thread import Watchdog
from consensus_opt.transports.link import small_probe
from consensus_opt.worker.log import run_log
from consensus_opt.worker.log.sinks import open_sinks
from consensus_opt.worker.log.telemetry import Sink

LACKS_COMMAND = (
    "did not start with consensus-opt run; write it on every node, or after mpirun and srun, and "
    "install the package at the same path on all nodes"
)


class _Description(NamedTuple):
    """What a rank tells the other ranks about itself."""

    options: str
    machine: str
    local_size: int


class PrefixedJob:
    """One process's view of a job that ``consensus-opt run`` has started.

    Attributes:
        options: The options of the command.
        is_on: Whether the job takes over the script's training. If not, the patches are installed
            but leave the gradients alone.
        is_handled: Whether a patch has taken over the gradients, or has said why it does not.
        has_unreported_subgroup: Whether the script averages some gradients over a part of the
            ranks. These stay in full precision, which the next optimizer step reports.
        awaits_optimizer: Whether a DDP has averaged gradients before local steps have begun.
        training: Knows the length of training, and averages the workers in the last step.
        collectives: Counts the script's own collective calls.
        losses: Gives the script's losses to the records.
        supervisors: Maps each optimizer that may take local steps to a weak reference to its
            ``Supervisor``.
        given_method: The method of the command, also after the job has fallen back on another.
    """

    def __init__(self, options: Options, process: PrefixedJob | None = None) -> None:
        """Create a job that is switched off.

        Args:
            options: The options that the job follows.
            process: The job of the whole process, if the new job serves only one of our classes or
                DeepSpeed's block. The two then share the observers of the script's collective calls
                and losses, and the watchdog.
        """
        self.is_on = False
        self.is_handled = False
        self.has_unreported_subgroup = False
        self.awaits_optimizer = False
        self.collectives: ScriptCollectives = (
            process.collectives if process else ScriptCollectives()
        )
        self.losses: ScriptLosses = process.losses if process else ScriptLosses()
        self.supervisors: Any = WeakIdKeyDictionary()
        self._process = process or self
        self._watchdog: Watchdog | None = None
        self._optimizers = 0
        self._comparisons = 0
        self._logs = Logs()
        self.configure(options)

    def configure(self, options: Options) -> None:
        """Follow these options from now on."""
        self.options = options
        self.given_method = options.method
        kept = kept_workers.in_folder(options.keep_workers) if options.keep_workers else None
        self.training = Training(options.total_steps, is_edited=options.may_change, kept=kept)

    def serving(self, framework: Any) -> PrefixedJob:
        """Return the job that is responsible for an object of a framework, such as an Accelerator.

        Our classes attach a job of their own to such objects. All other objects belong to this job.
        """
        return getattr(framework, "consensus_job", None) or self

    def fall_back(self, reason: str) -> None:
        """Give up local steps for quantized gradients, and tell the user the reason.

        Each optimizer changes its method at the end of its next step.
        """
        if self.options.has_local_steps:
            self.is_handled = True
            self.options = replace(self.options, method=quantized_gradients(), may_change=False)
            say_on_rank_0(
                f"The job falls back on quantized gradients in place of local steps, because "
                f"{reason}."
            )

    def keep_streaming(self, obstacle: str) -> None:
        """Use the streaming method that the user named, in place of low-rank gradients.

        The prefix normally substitutes low-rank gradients for streaming, and ``obstacle`` says why
        they cannot serve this job.
        """
        if (named := self.options.streaming) is not None:
            self.options = replace(self.options, method=named, streaming=None)
            self.given_method = named
            say_on_rank_0(streaming.notice_of_obstacle(named, obstacle))

    def announce_stand_in(self) -> None:
        """Say which method the job has taken, if that stands in for streaming."""
        if self.options.streaming is not None:
            say_on_rank_0(streaming.notice_of_choice(self.options.streaming))

    def begin_loop(self, done: int, total: float) -> None:
        """Note that a framework begins its loop, with ``done`` of ``total`` steps taken."""
        self.training.begin_loop(done, total)
        run_log.begin_training()
        self._logs.begin_training()

    def take_mean(self, optimizer: ConsensusOptimizer) -> None:
        """Make the workers' present mean an optimizer's common model; collective."""
        if optimizer in self.supervisors:
            self.supervisors[optimizer]().take_mean()

    def step_aside(self, reason: str) -> None:
        """Tell the user why the job trains as it would without the command."""
        self.is_handled = True
        effect = "--method has no effect" if self.options.names_method else "Nothing is quantized"
        say_on_rank_0(f"{effect} {reason}.")

    def yield_to_script(self) -> None:
        """Leave the job to a method that the script sets up itself.

        Tell the user if that overrides options of the command.
        """
        self.is_handled = True
        UNDER_PREFIX.clear()
        options = self.options
        if options.names_method or options.total_steps or options.records:
            say_on_rank_0(
                "The script or its configuration has a method of its own, which wins over "
                "--method, --total-steps and --records."
            )

    def yield_to_block(self) -> None:
        """Leave the method to the ``"consensus"`` block in DeepSpeed's configuration."""
        self.is_handled = True
        UNDER_PREFIX.clear()
        if self.options.names_method:
            say_on_rank_0("DeepSpeed's configuration names a method, which wins over --method.")

    def follow(
        self,
        optimizer: ConsensusOptimizer,
        weights: Weights | None = None,
        find_store: Callable[[], Any] | None = None,
    ) -> None:
        """Apply the options to an optimizer that a patch has created; collective.

        Args:
            optimizer: If it may take local steps, it gets a supervisor.
            weights: The tensors that hold the common model, if they are not the optimizer's
                parameters.
            find_store: Returns a store of all ranks, in a job without torch.distributed.
        """
        self.is_handled = True
        workers = optimizer.workers
        if workers.context.is_elastic:  # the script asks for the mean itself
            return
        self.announce_stand_in()
        self.add_sinks(optimizer)
        if not times_link(optimizer.method):
            parameters = workers.engine.parameters()
            workers.monitor.log.bandwidth = small_probe(workers.context, parameters)
        explain_wait_for_gradients(optimizer, workers.monitor.log, optimizer.transport)
        if not (workers.has_rounds or self.options.may_change):
            if workers.context.saves_method:
                self.fall_back("it had done so before its checkpoint")
            if self.options.total_steps is not None:
                optimizer.total_steps = self.options.total_steps
            return
        self._logs.add(workers.monitor.log)
        self.losses.follow(optimizer)
        start_watchdog = partial(self._process._start_watchdog, find_store or self.announce_rank)
        if find_store is not None:  # in the first step, a rank may already wait in hvd.join()
            start_watchdog()
        weights = weights or Weights(optimizer.models)
        supervisor = Supervisor(self, self._optimizers, optimizer, weights, start_watchdog)
        self.supervisors[optimizer] = ref(supervisor)
        self.training.follow(supervisor)

    def _start_watchdog(self, find_store: Callable[[], Any]) -> None:
        if self._watchdog is None:
            self._watchdog = Watchdog(self.collectives, find_store(), *place())

    def forget_optimizers(self) -> None:
        """Stop supervising all optimizers, which an elastic job follows anew after its reset."""
        for supervisor in list(SUPERVISORS):
            supervisor.remove()
        self.collectives.after_join()
        self._watchdog = None
        self._optimizers = 0
        self._logs.begin_training()

    def add_sinks(self, optimizer: ConsensusOptimizer) -> None:
        """Apply ``--records``, if it is given, to one more optimizer, and count that optimizer."""
        monitor = optimizer.workers.monitor
        monitor.sinks = [*monitor.sinks, *self.sinks(self._optimizers)]
        self._optimizers += 1

    def sinks(self, number: int = 0) -> list[Sink]:
        """Return what writes this rank's records; each further optimizer has a numbered file."""
        if self.options.records is None:
            return []
        path = Path(self.options.records)
        return open_sinks(path.with_stem(f"{path.stem}_{number}") if number else path, place().rank)

    def describe_rank(self) -> str:
        """Return this rank's options and its node, in JSON."""
        local_size = launcher.local_size() or 1
        return json.dumps(_Description(self.options.text, machine(), local_size))

    def announce_rank(self) -> Any:
        """Write this rank's description to torch.distributed's store, and return that store.

        A collective call cannot do this: on a rank that was started without the command, it would
        be matched with one of the script's own calls.
        """
        lifelines.watch_default_group()
        with process_groups.fresh_store() as store:
            # Unlike set(), compare_set() returns only when the store has the value.
            store.compare_set(_key(dist.get_rank()), "", self.describe_rank())
            return store

    def have_all_announced(self) -> bool:
        """Tell whether all ranks are known by now to have been started with the command."""
        return bool(self.announce_rank().check([*map(_key, range(dist.get_world_size()))]))

    def agree_on_replica_size(self, have_met: bool) -> ReplicaSize:
        """Wait for all ranks in the store, compare their options, and return the replica size.

        Args:
            have_met: Whether the ranks have completed a collective call since they announced
                themselves. A rank that is missing then cannot just be slow, so nobody waits for it.

        Raises:
            PeerError: If a rank has not announced itself, or has left the job.
            RankMismatchError: If the ranks have different options.
        """
        store = self.announce_rank()
        keys = [_key(rank) for rank in range(dist.get_world_size())]
        _wait_for_ranks(store, keys, have_met)
        return self.replica_size(store.multi_get(keys))

    def is_same_on_all_ranks(self, text: str) -> bool:
        """Compare a text in the store, after ``agree_on_replica_size``; collective."""
        store = self.announce_rank()
        self._comparisons += 1
        keys = [f"same/{self._comparisons}/{rank}" for rank in range(dist.get_world_size())]
        store.set(keys[dist.get_rank()], text)
        _wait_for_ranks(store, keys, have_met=False)
        return len(set(store.multi_get(keys))) == 1

    def replica_size(self, descriptions: Iterable[str | bytes]) -> ReplicaSize:
        """Check that all ranks have described the same options, and return the replica size.

        By default a worker is a node, according to the launcher or else to the ranks' hosts. On a
        single node each rank is a worker, because there would otherwise be nothing to quantize.
        """
        ranks = [_Description(*json.loads(text)) for text in descriptions]
        compare_options({rank: description.options for rank, description in enumerate(ranks)})
        if self.options.replica_size is not None:
            return self.options.replica_size
        local_sizes = {rank.local_size for rank in ranks}
        if len(local_sizes) == 1 and 1 < ranks[0].local_size < len(ranks):
            return "node"
        # Workers are equal blocks of consecutive ranks, and none of them may span two hosts.
        machines = [rank.machine for rank in ranks]
        block_sizes = [len(list(block)) for _, block in groupby(machines)]
        size = math.gcd(*block_sizes)
        return size if size < len(ranks) else 1


def times_link(method: Method) -> bool:
    """Tell whether a method measures the link itself, so that the log needs no probe of its own."""
    return method.follows_link or (method.auto is not None and method.auto.link is None)


def _key(rank: int) -> str:
    return f"run/{rank}"


def _wait_for_ranks(store: Any, keys: list[str], have_met: bool) -> None:
    """Wait for each rank's key. Name the missing ranks first in a notice, then in an error."""
    timeout = process_groups.job_timeout()
    for seconds in departures.polling(range(len(keys))):
        if store.check(keys):
            return
        waited = math.inf if have_met else seconds
        if waited > min(NOTICE_SECONDS, timeout / 2):
            absent = tuple(rank for rank, key in enumerate(keys) if not store.check([key]))
            names = ", ".join(map(str, absent))
            if absent and waited > timeout:
                raise PeerError(f"rank {names} {LACKS_COMMAND}", absent)
            say(f"Rank {dist.get_rank()} waits for rank {names}, which is slow or {LACKS_COMMAND}.")
