"""Under ``consensus-opt run``, a hidden ConsensusOptimizer takes the steps of the script's own.

It adopts the script's optimizer in the first step. By then the model is wrapped and the checkpoint
is loaded, in whatever order the script does that, and the optimizer keeps its identity and class.

Step hooks cannot do this: a method changes settings for the update alone, and ``GradScaler`` does
not call ``step()`` on a rank that overflows, for which the other ranks wait in the round.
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
    """Runs the job's method for an optimizer of the script, whose hooks keep this one alive.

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
            for each in {optimizer, *_sharing_groups(optimizer)}:
                each.register_state_dict_post_hook(self._add_clock)
        optimizer.register_load_state_dict_post_hook(self._after_load)
        job.follow(self)

    def _add_clock(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        return state_dicts.without_entry(self.workers.with_state(state))

    def _after_load(self, optimizer: Optimizer) -> None:
        self._load(state_dicts.take_carried(optimizer))

    def _load(self, carried: dict[str, Any] | None) -> None:
        """Do not warn of the tensors that this text never has; a worker's file may bring them."""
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
    """Yield the optimizers with the same parameter groups: a script saves SAM, and not its base."""
    for each in instances(Optimizer):
        has_hooks = "_optimizer_state_dict_post_hooks" in vars(each)
        if has_hooks and vars(each).get("param_groups") is optimizer.param_groups:
            yield each


type Adopter = Callable[[Optimizer], HiddenOptimizer | None]
"""Returns a hidden optimizer if it knows how these parameters are distributed; then collective."""


class _Thread(threading.local):
    is_in_step = False
    """An optimizer that steps inside the step of another is a part of that one."""


class Steps:
    """Gives each step of the script's optimizers to its hidden one; ``STEPS`` is the only object.

    The wrappers of torch's functions get the original function as their first argument.

    Attributes:
        adopters: They are offered each optimizer before its steps, until one of them takes it.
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
        """Let this adopter take an optimizer now, unless that has a hidden one."""
        if self.hidden_of(optimizer) is None:
            stepping = _stepping(optimizer) or optimizer
            with own_weights():
                self._hidden[stepping] = ref(adopter(stepping))

    def hidden_of(self, optimizer: Any) -> Any:
        """Return the hidden optimizer that this one, or the one inside it, has so far."""
        return self._hidden.get(_stepping(optimizer) or optimizer, lambda: None)()

    def patch_class(self, original: Callable[..., None], optimizer: Optimizer) -> None:
        """Wrap ``step`` where torch does, because schedulers and Accelerate replace an object's."""
        original(optimizer)
        self.redirect(type(optimizer))

    def redirect(self, kind: Any) -> None:
        if not hasattr(kind.step, "is_redirected"):
            wrap(kind, "step", self._step)
            kind.step.is_redirected = True

    def _step(self, original: Any, optimizer: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._take(optimizer, partial(original, optimizer), {}, args, kwargs)

    def _step_of_object(self, optimizer: Any, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """An earlier scheduler's ``step`` holds torch's own function, so it becomes the update."""
        return self._take(optimizer, original, {"step": original}, args, kwargs)

    def _take(
        self, optimizer: Any, plain: Any, update: dict[str, Any], args: Any, kwargs: dict[str, Any]
    ) -> Any:
        hidden = self.find(optimizer)
        with patched(self._thread, is_in_step=True):
            if hidden is None:
                return plain(*args, **kwargs)
            kwargs = _with_closure_run(optimizer, kwargs) if hidden.workers.has_rounds else kwargs
            with _unwrapped(optimizer) as scaling:
                vars(optimizer).update(update)
                return hidden.step_scaled(scaling, *args, **kwargs)

    def step_or_skip(
        self, original: Any, scaler: Any, optimizer: Any, state: Any, /, *args: Any, **kwargs: Any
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
    found = [each for each in vars(optimizer).values() if isinstance(each, Optimizer)]
    return _stepping(found[0]) if len(found) == 1 else None


def _with_closure_run(optimizer: Optimizer, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Run a step's closure, and return keywords whose closure only repeats its loss.

    Inside the step it would wait for the round in flight, and see rescaled hyperparameters. Only
    torch's own optimizers are known to call a closure exactly once, before the update.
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
    """Remove what the callers have set on an optimizer, and yield the part of ``GradScaler``.

    A ``step`` of the object itself has already run up to this point, and must not run twice.
    """
    own = vars(optimizer)
    removed = {name: own.pop(name) for name in ("step", *SCALER_ATTRIBUTES) if name in own}
    try:
        yield {name: value for name, value in removed.items() if name != "step"}
    finally:
        own.update(removed)
