"""``consensus-opt run`` under Horovod: ``hvd.DistributedOptimizer`` returns our optimizer.

From then on, Horovod's collectives act like those of our adapter in ``engines/horovod/``. They are
wrapped as soon as Horovod is imported, because a script may import them by name. The adapter
imports Horovod, so it is imported only when the script creates an optimizer.
"""

import os
from collections.abc import Callable
from functools import partial, wraps
from inspect import getmodule, signature
from threading import Timer, current_thread, main_thread
from typing import TYPE_CHECKING, Any

from consensus_opt.backends import launcher
from consensus_opt.backends.gradients.coordinator import Call, is_unguarded
from consensus_opt.backends.horovod.guards import Handles, guarded, needs_guard
from consensus_opt.backends.lifelines import patience
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.errors import PeerError
from consensus_opt.gradient_sync.limits import check_fixed_size
from consensus_opt.methods.description.calls import as_call
from consensus_opt.methods.description.writing import describe
from consensus_opt.optimizer.state_dicts import without_entry
from consensus_opt.patching import after_import, wrap
from consensus_opt.prefix.horovod_elastic import Resets
from consensus_opt.prefix.job import LACKS_COMMAND, PrefixedJob
from consensus_opt.prefix.local_steps.supervisor import SUPERVISORS, own_weights
from consensus_opt.prefix.models import find_model
from consensus_opt.prefix.notices import place, say, say_on_rank_0
from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.saved_state import METHOD
lazy from consensus_opt.backends.horovod import transport as backend
lazy from consensus_opt.backends.horovod.tensors import without_equal
lazy from consensus_opt.engines import horovod as hvd
lazy from consensus_opt.engines.horovod.options import rules_of

if TYPE_CHECKING:
    from consensus_opt.optimizer import ConsensusOptimizer

_REPLACED = ("broadcast_parameters", "join", "shutdown")
"""The functions of which the adapter has its own versions."""
_DYNAMIC = "HOROVOD_DYNAMIC_PROCESS_SETS"
_INIT_SECONDS = 20
"""Over gloo, Horovod gives up after 30 s, and its error does not name the cause."""


def install(job: PrefixedJob) -> None:
    """Patch ``horovod.torch``, now or when it is imported."""
    after_import("horovod.torch", partial(_patch, job))


def _patch(job: PrefixedJob, horovod: Any) -> None:
    if not hasattr(horovod, "DistributedOptimizer"):  # Horovod's compiled library is missing
        return
    guards = _Guards(job, horovod)
    resets = Resets(job, partial(_connect_after_reset, job, guards))
    create = partial(_create_optimizer, job, guards, resets)
    _wrap_everywhere(horovod, "DistributedOptimizer", create)
    if _is_elastic():
        wrap(horovod.elastic, "run_fn", resets.run)
    if _is_elastic() or os.environ.get("HOROVOD_CROSS_SIZE", "1") != "1":
        # Horovod's default of 30 s is too short for a new worker to start, and for a stalled link
        # plus TCP's pause after it.
        os.environ.setdefault("HOROVOD_GLOO_TIMEOUT_SECONDS", str(max(300, 3 * patience())))
    for name in (*filter(needs_guard, dir(horovod)), *_REPLACED):
        _wrap_everywhere(horovod, name, partial(guards.call, name))
    guards.guarded_join = horovod.join
    _wrap_everywhere(horovod, "poll", guards.poll)
    _wrap_everywhere(horovod, "synchronize", guards.synchronize)
    if _DYNAMIC not in os.environ and _may_need_process_sets(job):
        os.environ[_DYNAMIC] = "1"  # Horovod reads it in init(), long before the adapter's import
        _wrap_everywhere(horovod, "init", partial(_initialize, job, horovod))


def _is_elastic() -> bool:
    return os.environ.get("HOROVOD_ELASTIC") == "1"


def _may_need_process_sets(job: PrefixedJob) -> bool:
    """Tell whether a worker may have several ranks; all ranks of a job get the same answer.

    If gloo cannot connect such workers, their rounds go through new process sets. Allowing these
    costs an all-gather in each of Horovod's cycles.
    """
    if _is_elastic():
        return False
    if job.options.replica_size is not None:
        return job.options.replica_size > 1
    launch = launcher.place()
    if launch is None:
        return True
    has_one_rank_per_node = os.environ.get("HOROVOD_CROSS_SIZE") == str(launch.size)
    return not has_one_rank_per_node and launcher.local_size() != launch.size


def _initialize(
    job: PrefixedJob, horovod: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> None:
    """Run ``hvd.init()``, and compare the ranks' options right after it.

    A rank that was started without the prefix lacks ``HOROVOD_DYNAMIC_PROCESS_SETS``, and then no
    call of Horovod would ever end.
    """
    was_initialized = horovod.is_initialized()
    text = f"Rank {place().rank} waits in hvd.init() for a rank that is slow or {LACKS_COMMAND}."
    notice = Timer(_INIT_SECONDS, say, [text])
    notice.start()
    try:
        original(*args, **kwargs)
        if not was_initialized and horovod.size() > 1:
            _agree_on_replica_size(job)
    finally:
        notice.cancel()


def _wrap_everywhere(horovod: Any, name: str, around: Callable[..., Any]) -> None:
    """Wrap a function in ``horovod.torch``, and in the submodule that defines it."""
    submodule = getmodule(getattr(horovod, name))
    wrap(horovod, name, around)
    setattr(submodule, name, getattr(horovod, name))


class _Guards:
    """Sends the script's Horovod calls through the guards of ``backends/horovod/guards.py``.

    The guards are active from our first optimizer until Horovod shuts down.
    """

    def __init__(self, job: PrefixedJob, horovod: Any) -> None:
        self._job = job
        self._horovod = horovod
        self.guarded_join = horovod.join
        self._poll = horovod.poll
        self._handles = Handles()
        self._is_active: Callable[[], bool] = lambda: False

    def activate(self) -> None:
        self._is_active = partial(backend.is_running, backend.initialization())
        self._horovod.join = self.guarded_join  # the adapter's import has put its own there

    def call(self, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if is_unguarded():
            return original(*args, **kwargs)
        if "_async" in name:  # another rank may start its part later, when the guards are active
            original = wraps(original)(partial(self._handles.start, original))
        # The guards give blocking calls one name, which Horovod refuses to two threads at once.
        is_beside_training = current_thread() is not main_thread() and name not in _REPLACED
        if (
            name == "broadcast_parameters"
            and not self._is_active()
            and self._job.options.names_method
        ):
            original = partial(_broadcast_unequal, original)
        if is_beside_training or not self._is_active():
            return original(*args, **kwargs)
        if name == "join":
            return self._join(partial(hvd.join, *args, **kwargs))
        if name in _REPLACED:
            return getattr(hvd, name)(*args, **kwargs)
        arguments = [*args, *kwargs.values()]
        sets = (
            argument for argument in arguments if isinstance(argument, self._horovod.ProcessSet)
        )
        ranks = next(sets, self._horovod.global_process_set).ranks
        with self._job.collectives.in_horovod(ranks, is_blocking="_async" not in name):
            return guarded(name, original, has_handles=True)(*args, **kwargs)

    def _join(self, join: Callable[[], int]) -> int:
        """Take part in the rounds of the ranks that still have data, and then renew the mean."""
        with own_weights():
            last_rank = join()
        self._job.collectives.after_join()
        if self._job.options.has_local_steps:
            self._take_means()
        return last_rank

    def _take_means(self) -> None:
        """Renew the common model of each optimizer that has a supervisor on all ranks; collective.

        A rank that has had no data for an optimizer lacks its common model.
        """
        own = {supervisor.number: supervisor for supervisor in list(SUPERVISORS)}
        of_ranks = backend.allgather_values(list(own), "optimizers")
        for number, supervisor in own.items():
            if all(number in numbers for numbers in of_ranks):
                supervisor.take_mean_anew()

    def poll(self, original: Callable[[int], bool], handle: int) -> bool:
        is_complete = original(handle)
        if not is_complete and self._may_answer():
            self._handles.answer(Call.POLL, handle)
        return is_complete

    def synchronize(self, original: Callable[[int], Any], handle: int) -> Any:
        if self._may_answer():
            self._handles.wait(handle, self._poll)
        self._handles.forget(handle)
        return original(handle)

    def _may_answer(self) -> bool:
        return current_thread() is main_thread() and self._is_active()


def _broadcast_unequal(original: Callable[..., Any], params: Any, root_rank: int) -> Any:
    """Call ``hvd.broadcast_parameters`` without the tensors that are equal on all ranks already."""
    return original(without_equal(params), root_rank)


def _create_optimizer(
    job: PrefixedJob,
    guards: _Guards,
    resets: Resets,
    original: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Return our optimizer, or Horovod's if these arguments rule ours out; collective."""
    bound = signature(original).bind(*args, **kwargs)
    bound.apply_defaults()
    arguments = bound.arguments
    method = job.options.method
    if arguments["process_set"].process_set_id != 0:
        job.has_unreported_subgroup = True
        return original(*args, **kwargs)
    if hvd.size() == 1 and not _is_elastic():
        return original(*args, **kwargs)
    if job.options.has_local_steps:  # these two only change how gradients would be sent
        arguments |= {"compression": hvd.Compression.none, "gradient_predivide_factor": 1.0}
    try:
        check_fixed_size()
        rules_of(method).check(arguments["compression"], arguments["op"], 1.0)
    except ValueError as error:
        job.step_aside(f"under Horovod: {error}")
        return original(*args, **kwargs)

    replica_size = None if _is_elastic() else _agree_on_replica_size(job)
    arguments["named_parameters"] = named = list(arguments["named_parameters"] or ())
    model = None
    if job.options.has_local_steps:
        others = [pair[1] for pair in named if isinstance(pair, tuple)]
        model = find_model(Engine(arguments["optimizer"]).parameters(), others)
    optimizer = hvd.DistributedOptimizer(
        **arguments,
        method=method,
        replica_size=replica_size,
        model=model,
        transport="gloo",  # so that no round comes between the script's own calls of Horovod
        broadcast=False,
        _is_scripts_own=False,
    )
    optimizer.register_state_dict_post_hook(_scripts_state)
    if _is_elastic():  # the other ranks may be in the middle of training
        job.is_handled = True
        resets.add(optimizer)
    else:
        _follow(job, guards, optimizer)
    return optimizer


def _follow(job: PrefixedJob, guards: _Guards, optimizer: ConsensusOptimizer) -> None:
    across = optimizer.transport.levels()[-1].backend
    job.follow(optimizer, find_store=partial(_store_of_all_ranks, across))
    guards.activate()


def _connect_after_reset(job: PrefixedJob, guards: _Guards, optimizer: Any) -> None:
    """Connect the present ranks, with the method of rank 0; collective."""
    own = {METHOD: describe(optimizer.method)} if optimizer.workers.context.saves_method else {}
    optimizer.follow_saved_method({"history": backend.allgather_values(own, "method")[0]})
    optimizer.workers.engine.replica_size = _agree_on_replica_size(job)
    optimizer.set_method(optimizer.method)  # this connects
    if optimizer.clock:
        say_on_rank_0(
            f"After step {optimizer.clock}, training goes on with {as_call(optimizer.method)}, and "
            f"the number of workers is {optimizer.transport.size}."
        )
    if place().size > 1:
        _follow(job, guards, optimizer)


def _store_of_all_ranks(across: str) -> Any:
    """Return a store for the watchdog; there is none if the rounds go through Horovod."""
    if across == backend.HorovodTransport.backend:
        return None
    # No gloo group is opened: a rank that dropped it at once would cut off those still connecting.
    return backend.HorovodTransport().store


def _scripts_state(optimizer: Any, state: dict[str, Any]) -> Any:
    """Return the state dict that the script would get without the prefix.

    Local steps add their clock to it, as text. A job that has changed its method also adds that
    text, which then names the method.
    """
    if not optimizer.workers.own.needs_own_state:
        return optimizer.inner.state_dict()
    return without_entry(state)


def _agree_on_replica_size(job: PrefixedJob) -> ReplicaSize:
    """Compare the ranks through Horovod, because such a job has no store of torch; collective."""
    try:
        transport = backend.HorovodTransport()
        descriptions = gather_texts(transport, job.describe_rank())
    except PeerError as error:
        text = f"the ranks that Horovod has listed as missing {LACKS_COMMAND}"
        raise type(error)(text) from error
    return job.replica_size(descriptions)
