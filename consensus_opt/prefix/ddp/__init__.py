"""``consensus-opt run`` under DistributedDataParallel: each DDP gets our communication hook.

A reducer accepts only one hook, and the script may register its own after it has constructed the
DDP. So each new DDP gets ours at once, and later registrations are redirected to it. When the first
bucket arrives, our hook chooses how to average over all ranks.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from inspect import signature
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import Optimizer

from consensus_opt.backends.ddp_hook import HOOKS, DDPHook, find_hook
from consensus_opt.gradient_sync.hook import QuantizedState, connected_state, quantized_hook
from consensus_opt.migrations.state_dicts import upgrade
from consensus_opt.optimizer.connection import Connection
from consensus_opt.optimizer.state_dicts import take_carried
from consensus_opt.patching import instances, patched, wrap
from consensus_opt.prefix.ddp.start import unequal
from consensus_opt.prefix.job import PrefixedJob, times_link
from consensus_opt.prefix.local_steps.obstacles import UNAVERAGED, UnaveragedParameters
from consensus_opt.prefix.notices import explain_wait_for_gradients
from consensus_opt.prefix.options import Options
from consensus_opt.prefix.parameter_keys import by_parameter
from consensus_opt.transports.link import small_probe

_ALL_REDUCE = default_hooks.allreduce_hook
_REPLACEABLE = (_ALL_REDUCE, default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook)
"""The hooks that only compute a mean. Their state is a process group, or None for all ranks."""


def install(job: PrefixedJob) -> Wrappers:
    """Patch the construction of DDP, and torch's functions that register a hook with a reducer."""
    wrappers = Wrappers(job)
    wrap(DDP, "__init__", wrappers.construct)
    wrap(DDP, "__setstate__", wrappers.construct)
    wrap(DDP, "__getstate__", wrappers.pickle)
    wrap(dist, "_register_comm_hook", wrappers.register)
    wrap(dist, "_register_builtin_comm_hook", wrappers.register)
    wrap(dist, "_broadcast_coalesced", wrappers.broadcast)
    return wrappers


class _CommHook(NamedTuple):
    """The arguments of ``register_comm_hook``."""

    state: Any
    function: Any


class PrefixedHook(DDPHook):
    """Our communication hook of one DDP, which stands in for any hook that the script registers.

    Attributes:
        have_met: Whether the construction of the DDP has synchronized the ranks.
        is_adopted: Whether a hidden optimizer decides which ranks this hook averages over.
    """

    def __init__(self, wrappers: Wrappers, ddp: DDP, have_met: bool) -> None:
        super().__init__(ddp)
        self.have_met = have_met
        self.is_adopted = False
        self._has_request = False
        self._wrappers = wrappers
        self._requested = _CommHook(None, _ALL_REDUCE)
        self._chosen: _CommHook | None = None
        self._chosen_for: Options | None = None  # set while it waits for a hidden optimizer
        self._quantized: QuantizedState | None = None
        self._residuals: dict[str, Any] | None = None
        self._unaveraged = UnaveragedParameters(ddp._module_parameters)

    @property
    def is_taken(self) -> bool:
        """Whether the script has registered a hook, or has given the DDP to a method of its own."""
        is_set = self.worker_ranks is not None or self._across is not None
        return self._has_request or (is_set and not self.is_adopted)

    def request(self, hook: _CommHook | None) -> None:
        """Record the hook that the script registers, and choose again at the next bucket.

        None stands for a built-in hook, which is always replaced.
        """
        self._has_request = True
        self._requested = hook or self._requested
        self._forget_choice()
        if self.obstacle:
            self.across_ranks()

    @property
    def obstacle(self) -> str:
        """Why this DDP can take no method, or an empty text if it can.

        The obstacle is a hook of the script that does more than compute the mean over all ranks.
        """
        state, function = self._requested
        if function in _REPLACEABLE and dist.get_world_size(state) == dist.get_world_size():
            return ""
        return f"in a DDP with a hook of its own; do not register {function.__qualname__}"

    @property
    def quantizes(self) -> bool:
        """Whether this hook quantizes the gradients without a hidden optimizer, or is about to."""
        job = self._wrappers.job
        is_free = not (self.is_adopted or self.obstacle or Connection.is_in_use)
        return is_free and job.is_on and not job.options.has_local_steps

    def save_residuals(self) -> dict[str, Any] | None:
        """Return this rank's residuals: the quantization errors that it has yet to send."""
        return self._residuals if self._quantized is None else self._quantized._exchange.save()

    def load_residuals(self, saved: dict[str, Any] | None) -> None:
        """Load saved residuals, or keep them until the first backward pass."""
        if self._quantized is None:
            self._residuals = saved
        else:
            self._quantized._exchange.load(saved)

    def _apply(self) -> None:
        super()._apply()
        if Connection.is_in_use:  # the setting comes from an optimizer of the script's own
            self._wrappers.job.yield_to_script()

    def all_reduce(self, bucket: Any) -> Any:
        """Pass a bucket on to the chosen hook, and return its future."""
        job = self._wrappers.job
        if bucket.index() == 0 and self._chosen_for is not None and not self.is_adopted:
            self._look_for_training(job)
        if self._chosen is None:
            self._chosen = self._choose()
        state, function = self._chosen
        return function(state, bucket)

    def _forget_choice(self) -> None:
        """Choose again at the next bucket; all ranks do so between the same two backward passes."""
        self._chosen = None

    def _look_for_training(self, job: PrefixedJob) -> None:
        """Fall back on quantized gradients if the parameters train without any optimizer.

        This is checked in each backward pass until a hidden optimizer adopts the DDP.
        """
        if job.options.has_local_steps and not Connection.is_in_use:
            self._unaveraged.compare()
            if self._unaveraged.are_trained:
                job.fall_back(UNAVERAGED)
        if job.options is not self._chosen_for:
            self._forget_choice()

    def _choose(self) -> _CommHook:
        """Return the hook that quantizes, or else the script's; collective."""
        job = self._wrappers.job
        self._chosen_for = None
        if not job.is_on:
            return self._requested
        if Connection.is_in_use or self._requested.function.__module__.startswith("consensus_opt."):
            job.yield_to_script()
            return self._requested
        if self.obstacle:
            job.step_aside(self.obstacle)
            return self._requested
        if job.options.has_local_steps:  # until a hidden optimizer routes the DDP
            job.awaits_optimizer = True
            self._chosen_for = job.options
            return self._requested
        job.is_handled = True
        job.announce_stand_in()
        replica_size = job.agree_on_replica_size(self.have_met)
        quantized = connected_state(self.ddp(), job.options.method, replica_size, job.sinks())
        self._quantized = quantized
        self.load_residuals(self._residuals)
        self._residuals = None
        connection = quantized._connection
        connection.clock = max(connection.clock, _take_saved_clock(self.ddp()))
        explain_wait_for_gradients(quantized, connection.log, connection.transport)
        if not times_link(job.options.method):
            connection.log.bandwidth = small_probe(connection, self.ddp()._module_parameters)
        return _CommHook(quantized, quantized_hook)


def _take_saved_clock(ddp: DDP) -> int:
    """Return the clock of a checkpoint from local steps that an optimizer of this DDP has loaded.

    The result is 0 if there is no such checkpoint. The saved state is removed from the optimizer,
    because later checkpoints would otherwise carry it on unchanged.
    """
    parameters = set(map(id, ddp._module_parameters))
    clocks = [0]
    for optimizer in instances(Optimizer):
        groups = vars(optimizer).get("param_groups", ())
        is_of_ddp = any(id(p) in parameters for group in groups for p in group["params"])
        if is_of_ddp and (saved := take_carried(optimizer)):
            clocks.append(upgrade(saved)["clock"])
    return max(clocks)


def holding(parameters: Sequence[Tensor]) -> list[PrefixedHook]:
    """Return the hooks of the DDPs that average some of these parameters' gradients."""
    wanted = set(map(id, parameters))
    return [
        hook
        for hook in list(HOOKS.values())
        if isinstance(hook, PrefixedHook)
        and wanted.intersection(map(id, getattr(hook.ddp(), "_module_parameters", ())))
    ]


class Wrappers:
    """The DDPs that span the whole job, and the wrappers of torch's functions that find them.

    Attributes:
        constructions: How many DDPs over the whole job have been constructed.
        parameters: A dictionary whose keys are the parameters of those DDPs.
    """

    def __init__(self, job: PrefixedJob) -> None:
        self.job = job
        self.constructions = 0
        self.parameters = by_parameter()
        self._constructed: DDP | None = None  # while its constructor runs

    def construct(
        self, original: Callable[..., None], ddp: Any, /, *args: Any, **kwargs: Any
    ) -> None:
        """Construct or unpickle a DDP, and give it our hook if it spans the whole job."""
        if dist.is_initialized():
            self.job.announce_rank()
        with patched(self, _constructed=ddp):
            original(ddp, *args, **kwargs)
        ranks = ddp.process_group.size()
        if ranks < dist.get_world_size():
            self.job.has_unreported_subgroup = True
        elif ranks > 1 and hasattr(ddp, "reducer") and not ddp._use_python_reducer:
            arguments = signature(original).bind(ddp, *args, **kwargs).arguments
            is_new = "module" in arguments  # __setstate__ has no such argument
            with suppress(RuntimeError):  # DDP's mixed_precision has registered a hook already
                PrefixedHook(self, ddp, have_met=is_new and arguments.get("init_sync", True))
                self.constructions += 1
                self.parameters.update(dict.fromkeys(ddp._module_parameters))

    def pickle(self, original: Callable[..., Any], ddp: DDP) -> Any:
        """Return a DDP's state with the script's settings, so that a copy averages gradients."""
        hook = find_hook(ddp)
        is_adopted = isinstance(hook, PrefixedHook) and hook.is_adopted
        with patched(ddp, **(hook.scripts_settings if hook and is_adopted else {})):
            return original(ddp)

    def register(self, original: Callable[..., None], reducer: Any, *arguments: Any) -> None:
        """Pass the script's first communication hook to our hook.

        A second registration goes to torch, which raises its usual error.
        """
        hook = HOOKS.get(reducer)
        if not isinstance(hook, PrefixedHook) or hook.is_taken:
            original(reducer, *arguments)
            return
        is_builtin = len(arguments) != 2  # such a hook has no state
        hook.request(None if is_builtin else _CommHook(*arguments))

    def broadcast(
        self,
        original: Callable[..., Any],
        group: dist.ProcessGroup,
        tensors: list[Tensor],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Leave the tensors that are equal on all ranks out of the broadcast in DDP's constructor.

        Finding them is a collective call, which a rank that was started without the prefix would
        not make. So it is made only if all ranks have announced themselves in the store. DDP has
        just compared the shapes, so by now all ranks see the same announcements, unless DDP delays
        some all-reduces.
        """
        ddp = self._constructed
        if ddp is None or group.size() != dist.get_world_size():
            return original(group, tensors, *args, **kwargs)
        if not getattr(ddp, "_delay_all_reduce_params", None) and self.job.have_all_announced():
            tensors = unequal(tensors, group)
        return original(group, tensors, *args, **kwargs) if tensors else None
