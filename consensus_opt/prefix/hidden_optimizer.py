"""Under ``consensus-opt run``, a hidden ConsensusOptimizer takes the script's optimizer steps.

It is hidden because the script never sees it: the script's optimizer keeps its identity and class,
and only its ``step()`` is redirected. The hidden optimizer adopts (wraps) the script's optimizer in
the first step. By then the model is wrapped and the checkpoint is loaded, in whatever order the
script does that.

Step hooks could not replace the redirection. A method changes settings for the update alone. And
``GradScaler`` does not call ``step()`` on a rank that overflows, although the other ranks wait for
that rank in the round.
"""

import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from weakref import ref

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer, state_dicts
from consensus_opt.optimizer.connection import Connection
from consensus_opt.optimizer.grad_scaler import SCALER_ATTRIBUTES, forget
from consensus_opt.patching import instances, patched, wrap
from consensus_opt.prefix import distributed_checkpoint
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.supervisor import own_weights
from consensus_opt.worker.engine import Engine


class HiddenOptimizer(ConsensusOptimizer):
    """Runs the job's method for one optimizer of the script.

    The hooks that it registers on the script's optimizer keep it alive.

    The script's checkpoints get the clock and the controller's state, as text in the first
    parameter group. The method's tensors differ from worker to worker, so they are left out.
    """

    _is_scripts_own = False
    _saves_clock = True

    def __init__(
        self, job: PrefixedJob, optimizer: Optimizer, method: Method, **options: Any
    ) -> None:
        carried = state_dicts.take_carried(optimizer)
        options.setdefault("broadcast", False)
        super().__init__(optimizer, method, **options)
        self._load(carried)
        self.workers.expect_averaged_gradients()
        if self._saves_clock:
            for saved_optimizer in {optimizer, *_sharing_groups(optimizer)}:
                saved_optimizer.register_state_dict_post_hook(self._add_clock)
        optimizer.register_load_state_dict_post_hook(self._after_load)
        job.follow(self)

    def _add_clock(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return state_dicts.without_entry(self.workers.with_state(state))

    def _after_load(self, optimizer: Optimizer) -> None:
        self._load(state_dicts.take_carried(optimizer))

    def _load(self, carried: dict[str, Any] | None) -> None:
        """Load the state that a checkpoint has carried as text, if there is any.

        That text never holds the method's tensors, and a worker's own file may still bring them, so
        the warning about missing tensors is suppressed.
        """
        if carried is not None:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "training goes on without")
                self.load_state_dict({state_dicts.KEY: carried})

    def step_scaled(self, scaling: dict[str, Any], /, *args: Any, **kwargs: Any) -> Any:
        """Take a step with the attributes that ``GradScaler`` would have set on this optimizer."""
        vars(self).update(scaling)
        try:
            return self.step(*args, **kwargs)
        finally:
            forget(self)


def _sharing_groups(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yield the optimizers that share this optimizer's list of parameter groups.

    A script with SAM, for example, saves the SAM wrapper and not the base optimizer inside it.
    """
    for other in instances(Optimizer):
        has_hooks = "_optimizer_state_dict_post_hooks" in vars(other)
        if has_hooks and vars(other).get("param_groups") is optimizer.param_groups:
            yield other


type Adopter = Callable[[Optimizer], HiddenOptimizer | None]
"""A function that returns a hidden optimizer for an optimizer of the script.

It returns None if it does not know how the parameters are distributed. Otherwise the call is
collective.
"""


class _Thread(threading.local):
    is_in_step = False
    """Whether a step is running. An optimizer that steps inside it counts as part of that step."""


class Steps:
    """Passes each step of the script's optimizers to the hidden optimizer that has adopted it.

    ``STEPS`` is the only instance.

    The wrappers of torch's functions get the original function as their first argument.

    Attributes:
        adopters: Each optimizer is offered to these functions before its steps, until one of them
            adopts it.
    """

    _job: PrefixedJob

    def __init__(self) -> None:
        self.adopters: Sequence[Adopter] = ()
        self._hidden: Any = WeakIdKeyDictionary()  # weak references, by the script's optimizer
        self._thread = _Thread()

    def install(self, job: PrefixedJob) -> None:
        """Patch torch, and the optimizers that the script has made or unpickled already."""
        self._job = job
        wrap(Optimizer, "_patch_step_function", self.patch_class)
        wrap(GradScaler, "_maybe_opt_step", self.step_or_skip)
        kinds = [Optimizer]
        for kind in kinds:
            kinds += kind.__subclasses__()
            if getattr(kind.step, "hooked", False):
                self.redirect(kind)
        for optimizer in instances(Optimizer):
            if "step" in vars(optimizer) and _stepping(optimizer) is optimizer:
                wrap(optimizer, "step", partial(self._step_of_object, optimizer))

    def assign(self, optimizer: Any, adopter: Callable[[Any], ConsensusOptimizer]) -> None:
        """Let this adopter adopt an optimizer now, unless it has a hidden optimizer already."""
        if self.hidden_of(optimizer) is None:
            stepping = _stepping(optimizer) or optimizer
            with own_weights():
                self._hidden[stepping] = ref(adopter(stepping))

    def hidden_of(self, optimizer: Any) -> Any:
        """Return the hidden optimizer of this optimizer or of the one that it wraps, or None."""
        return self._hidden.get(_stepping(optimizer) or optimizer, lambda: None)()

    def patch_class(self, original: Callable[..., None], optimizer: Optimizer) -> None:
        """Redirect the ``step`` of an optimizer's class, right after torch has wrapped it.

        The class is patched because schedulers and Accelerate replace the ``step`` of an instance.
        """
        original(optimizer)
        self.redirect(type(optimizer))

    def redirect(self, kind: Any) -> None:
        """Send the ``step`` of an optimizer class through this object, if it does not yet."""
        if not hasattr(kind.step, "is_redirected"):
            wrap(kind, "step", self._step)
            kind.step.is_redirected = True

    def _step(
        self, original: Callable[..., Any], optimizer: Optimizer, /, *args: Any, **kwargs: Any
    ) -> Any:
        return self._take(optimizer, partial(original, optimizer), {}, args, kwargs)

    def _step_of_object(
        self, optimizer: Optimizer, original: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Take a step of an optimizer whose ``step`` was replaced before our patches came.

        A scheduler's replacement holds torch's own function and so bypasses the patched class. The
        hidden optimizer therefore calls the replacement as its update.
        """
        return self._take(optimizer, original, {"step": original}, args, kwargs)

    def _take(
        self,
        optimizer: Optimizer,
        plain: Callable[..., Any],
        update: dict[str, Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Take a step through the hidden optimizer, or call ``plain`` if there is none.

        ``update`` has attributes to set on the script's optimizer for the step.
        """
        hidden = self.find(optimizer)
        with patched(self._thread, is_in_step=True):
            if hidden is None:
                return plain(*args, **kwargs)
            kwargs = _with_closure_run(optimizer, kwargs) if hidden.workers.has_rounds else kwargs
            with _unwrapped(optimizer) as scaling:
                vars(optimizer).update(update)
                return hidden.step_scaled(scaling, *args, **kwargs)

    def step_or_skip(
        self,
        original: Callable[..., Any],
        scaler: GradScaler,
        optimizer: Optimizer,
        state: dict[str, Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """After an overflow, skip this rank's update, but take part in the round."""
        hidden = self.find(optimizer)
        flags = [] if hidden is None else state["found_inf_per_device"].values()
        overflow = next(filter(None, flags), None)
        if overflow is None:
            return original(scaler, optimizer, state, *args, **kwargs)
        with patched(self._thread, is_in_step=True):
            return hidden.step_scaled({"found_inf": overflow})

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def find(self, optimizer: Any) -> Any:
        """Return the hidden optimizer that takes this step, or None; collective the first time."""
        optimizer = None if self._thread.is_in_step else _stepping(optimizer)
        if optimizer is None or isinstance(optimizer, ConsensusOptimizer):
            return None
        if optimizer in self._hidden:
            return self._hidden[optimizer]()
        if Connection.is_in_use or not self.adopters:
            return None
        if not Engine(optimizer).begin_step():  # torch.distributed.checkpoint prepares to load
            distributed_checkpoint.ask_for_clock(optimizer)
            return None
        for adopt in self.adopters:
            with own_weights():
                hidden = adopt(optimizer)
            if hidden is not None:
                self._hidden[optimizer] = ref(hidden)
                return hidden
        if not self._job.options.has_local_steps:  # after a fallback, no adopter will want it
            self._hidden[optimizer] = lambda: None
        return None


STEPS = Steps()


@cache
def patch_for_local_steps(job: PrefixedJob) -> None:
    """Install the patches that hidden optimizers need."""
    distributed_checkpoint.install()
    STEPS.install(job)


def _stepping(optimizer: Any) -> Any:
    """Return the optimizer whose step we see, inside a proxy or a wrapper such as Lookahead."""
    optimizer = getattr(optimizer, "__wrapped__", optimizer)
    if hasattr(getattr(type(optimizer), "step", None), "is_redirected"):
        return optimizer
    found = [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]
    return _stepping(found[0]) if len(found) == 1 else None


def _with_closure_run(optimizer: Optimizer, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Run a step's closure now, and return keywords with a closure that only returns its loss.

    Inside the step the closure would wait for the round in flight, and see rescaled
    hyperparameters. Only torch's own optimizers are known to call a closure exactly once, before
    the update, so the keywords of other optimizers are returned unchanged.
    """
    is_from_torch = type(optimizer).__module__.startswith("torch.optim.")
    closure = kwargs.get("closure")
    if closure is None or not is_from_torch or isinstance(optimizer, torch.optim.LBFGS):
        return kwargs
    with torch.enable_grad():
        loss = closure()
    return kwargs | {"closure": lambda: loss}


@contextmanager
def _unwrapped(optimizer: Optimizer) -> Iterator[dict[str, Any]]:
    """Temporarily remove the ``step`` and the ``GradScaler`` attributes set on an optimizer.

    Yield the attributes of ``GradScaler``. A ``step`` that was set on the instance, as by a
    scheduler, has already run up to this point, and must not run twice.
    """
    own = vars(optimizer)
    removed = {name: own.pop(name) for name in ("step", *SCALER_ATTRIBUTES) if name in own}
    try:
        yield {name: value for name, value in removed.items() if name != "step"}
    finally:
        own.update(removed)
