"""Every change that the package makes to other libraries, with its reason; and the tools for it.

``import consensus_opt`` wraps these, now or when their library is imported (``autopatch/``). They
do nothing without a ``"consensus"`` block in a DeepSpeed configuration:

- ``deepspeed.initialize``, in every module that holds it, reads the block: frameworks call it where
  a script cannot change the import.
- ``Accelerator._prepare_deepspeed`` and ``transformers.trainer.deepspeed_init`` add our
  subclass's methods to the object; otherwise it would evaluate and export one worker's model.
- ``DeepSpeedEngine.__init__`` and ``Accelerator.__init__`` warn if the block was ignored.

The import also adds finders to ``sys.meta_path``, for these hooks and for stored pickles.

``consensus-opt run`` adds these (``_prefix/``), in the processes that it starts:

- ``Optimizer.__init__`` and torch's ``_update_default_pg`` import the package, as do the imports
  of DeepSpeed and Horovod. For that, ``sitecustomize`` runs this file by itself.
- ``DistributedDataParallel.__init__`` and ``__setstate__`` register a communication hook, to which
  torch's ``_register_comm_hook`` and ``_register_builtin_comm_hook`` then hand the script's.
  ``__getstate__`` pickles the script's own settings, and ``_broadcast_coalesced`` counts its bytes.
  In the constructor it leaves out the tensors that all ranks have already.
- With local steps, ``Optimizer._patch_step_function`` wraps each class's ``step``, so that a hidden
  ConsensusOptimizer takes it. ``GradScaler._maybe_opt_step`` runs the round of a skipped step.
  Trainer's ``CallbackHandler.on_train_begin`` and Lightning's ``Strategy.on_train_start`` tell the
  length of training.
- With local steps, ``torch.autograd.backward`` and a DeepSpeed engine's ``backward`` check the
  gradients before the script sees them: no hook runs after an engine's own end of the pass.
- With local steps, ``torch.distributed``'s ``broadcast``, ``reduce``, all-gathers and
  reduce-scatters tell whether the script sends its parameters or gradients itself.
- For the common model, torch's global forward hook tells evaluations from training. ``Module``'s
  ``state_dict``, ``__getstate__``, ``load_state_dict`` and ``_apply`` put it in place, as does
  ZeRO 3's ``GatheredParameters.__enter__``; hooks for these would stay in a script's copies.
  ``torch.autograd.grad`` and an engine's ``save_checkpoint`` and ``load_checkpoint`` take it away.
- Trainer's ``evaluation_loop`` and ``on_train_end``, and Lightning's ``on_validation_start`` and
  ``_FitLoop.on_run_end``, make it the true mean, because all ranks call them.
- FSDP2's ``FSDPState.init`` finds the sharded modules. From then on, ``FSDPParamGroup.__init__``
  applies ``--replica-size``, its ``lazy_init`` makes those replicas identical, ``foreach_reduce``
  counts its bytes and keeps the divide factor, and a global step hook finds the optimizers. A
  group's ``mesh_info`` is replaced, so that HSDP leaves out its all-reduce. A frozen module gets a
  forward hook and a load hook, which shard it again once the job trains a sharded parameter.
- With local steps, ``dedup_save_plans`` of ``torch.distributed.checkpoint`` saves worker 0 alone,
  and ``create_default_local_load_plan`` accepts a checkpoint without our clock.
- ``horovod.torch.DistributedOptimizer`` returns ours, and ``deepspeed.initialize`` adds the block.
- Horovod's collectives, ``join`` and ``shutdown`` then act like our adapter's, also in ``mpi_ops``
  and ``functions``. Otherwise a rank that skips ``backward()`` would deadlock with the others.
  Its ``synchronize`` and ``poll`` answer the ranks that wait for gradients.
- If a worker may have several ranks, Horovod's import sets ``HOROVOD_DYNAMIC_PROCESS_SETS``, and
  ``hvd.init`` compares the ranks.
- With ``--to-plain``, an engine's ``load_checkpoint`` also saves, and its ``step`` ends the job.
- In DeepSpeed's launcher, ``DS_ENV_FILE`` names a temporary copy of ``.deepspeed_env``. Accelerate
  would otherwise leave our variables in that file for later jobs.
- torch's global hook for an optimizer's step says why the command has no effect.

Using an adapter or backend changes more:

- Horovod: ``hvd.join`` shadows rounds, also for scripts that import only our optimizer.
  ``HOROVOD_DYNAMIC_PROCESS_SETS`` is set, because ``replica_size`` adds process sets after
  ``hvd.init()``. ``TorchState`` gets handlers that know the mean model, through its registry.
- DDP: each wrapper gets one communication hook, which the route sets (``backends/_ddp_hook.py``).
  From the optimizer's construction to its first step, torch's global hook for the registration of
  submodules tells of a DistributedDataParallel that is made later (``backends/ddp_watch.py``).
  Under ``quantized_gradients()`` it stays for as long as the optimizer lives.
- ``quantized_hook`` has no optimizer, so torch's global hook for an optimizer's step tells it when
  to compute checksums. In a backward pass the ranks' weights may differ on purpose, as under SAM.
- MPI: ``sys.excepthook`` aborts the job, or the failed rank would wait in ``MPI_Finalize``.
  A handler of ``SIGURG``, if there is none, shows whether a rank still runs after another's exit.
- DeepSpeed: methods of the engine that we create (``_patches.py``), which treats one worker as the
  whole job. ZeRO's end of a pass (``_gradients.py``), so that ``backward()`` returns with the mean.
  ZeRO's ``average_tensor``, so that a gradient's memory is not reused during its reduction.
  At ZeRO stage 3 ``GatheredParameters``, so that ``modifier_rank`` reaches all workers.

For the duration of one call (:func:`patched`):

- torch's name and store for a new process group, so that only its members have to take part.
- DeepSpeed's global ``mpu`` and expert groups, which differ between engines, and the tag from which
  it loads weights alone. Accelerate's ``ddp_handler``, for DDP's process group.
- An engine's ``load_universal_checkpoint``, and ``sys.argv`` for ``ds_to_universal``, while a
  checkpoint with another number of shards is converted and loaded.
- An engine's ``checkpoint_engine.save`` and ``_copy_recovery_script``, to mark its files and to
  raise a failed write on all ranks. ZeRO's ``load_hp_checkpoint_state_from_checkpoint_dir`` and its
  lists of groups, for empty shards and for ``round_robin_gradients``.
- In ``consensus-opt verify`` on a CPU, the ``is_fp16_supported`` of DeepSpeed's accelerator.
- ``_DistWrapper.__init__`` of torch 2.6, whose checkpoints send to global rank 0.

Four places inspect the call stack, because the library offers no other way to know:

- ``optimizer/grad_scaler.py``: has the calling ``GradScaler`` unscaled the inner optimizer?
- ``Engine.begin_step``: is this the step by which ``torch.distributed.checkpoint`` creates state?
- Horovod's ``state_dict``: does ``broadcast_optimizer_state`` ask? It would step ranks without one.
- ``GatheredParameters``: is it DeepSpeed's own export, which passes a writer's arguments?

The prefix's watchdog reads the training thread's stack, to name the lines of a deadlock.

Where a library has dropped a name, its patch is skipped if nothing is lost by that. Otherwise
:func:`require` fails when the job starts, and not hours later at a save or a restart.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import wraps
from operator import attrgetter
from types import FrameType
from typing import Any
from weakref import WeakMethod

TESTED = {
    "accelerate": "1.15.0",
    "deepspeed": "0.19.8",
    "horovod": "0.28.1",
    "lightning": "2.6.6",
    "torch": "2.13.0",
    "transformers": "5.24.0",
}
"""The releases that errors recommend: those of ``constraints.txt``."""


def require(library: str, owner: Any, names: str) -> None:
    """Raise ``ImportError`` unless a library's object has these attributes, separated by spaces."""
    try:
        attrgetter(*names.split())(owner)
    except AttributeError as error:
        raise _unsupported(library, str(error)) from error


@contextmanager
def importing(library: str, install: str) -> Iterator[None]:
    """Explain an import that fails; ``install`` is the command for a library that is missing."""
    try:
        yield
    except ImportError as error:
        if sys.modules.get(library) is not None:
            raise _unsupported(library, str(error)) from error
        raise ImportError(f"this adapter needs {library} ({error}); run {install}") from error


def _unsupported(library: str, reason: str) -> ImportError:
    return ImportError(
        f"consensus_opt cannot use {library} {sys.modules[library].__version__}: {reason}; update "
        f"consensus-opt, or run pip install {library}=={TESTED[library]}, which it is tested with"
    )


@contextmanager
def patched(target: Any, **attributes: Any) -> Iterator[None]:
    """Temporarily set the given attributes, skipping any that the target lacks."""
    before = {name: getattr(target, name) for name in attributes if hasattr(target, name)}
    for name in before:
        setattr(target, name, attributes[name])
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Permanently replace a function by one that calls ``around(original, *args, **kwargs)``."""
    original = getattr(owner, name)

    @wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return around(original, *args, **kwargs)

    setattr(owner, name, wrapper)


class WeakHook:
    """A hook that calls a method while its object lives; in a copied model it does nothing."""

    __slots__ = ("_method",)  # torch copies a hook's __dict__

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = WeakMethod(method)

    def __call__(self, *arguments: Any) -> None:
        if (method := self._method()) is not None:
            method(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        """Become a function that returns None, and that can be loaded without this package."""
        return getattr, (nullcontext(), "__exit__")


def instances(kind: type) -> list[Any]:
    """Return the objects of a class and of its subclasses; each object refers to its class."""
    kinds = [kind]
    for each in kinds:
        kinds += each.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if type(each) in kinds]


def find_caller(matches: Callable[[FrameType], bool]) -> FrameType | None:
    """Return the innermost caller that matches: some libraries do not say why they call a step."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and not matches(frame):
        frame = frame.f_back
    return frame


def origin_of(argument: object) -> FrameType:
    """Return the caller that has supplied an argument, past decorators that only pass it on."""
    frame = sys._getframe()
    while frame.f_back is not None and any(each is argument for each in _arguments(frame)):
        frame = frame.f_back
    return frame


def _arguments(frame: FrameType) -> list[Any]:
    names, rest, keywords, values = inspect.getargvalues(frame)
    found = [values.get(name) for name in names]
    with suppress(AttributeError, TypeError):  # a function may have reused those two names
        found += [*values.get(rest or "", ()), *values.get(keywords or "", {}).values()]
    return found


def after_import(name: str, callback: Callable[[Any], None]) -> None:
    """Call ``callback(module)`` now if the module is imported, and otherwise when it is."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, callback))


class _Finder:
    """Lets the other finders find the module, and wraps its loader."""

    def __init__(self, name: str, callback: Callable[[Any], None]) -> None:
        self._name = name
        self._callback = callback

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if name != self._name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = hasattr(finder, "find_spec") and finder.find_spec(name, path, target)
            if spec:
                spec.loader = spec.loader and _Loader(spec.loader, self._callback)
                return spec
        return None


class _Loader:
    def __init__(self, loader: Any, callback: Callable[[Any], None]) -> None:
        self._loader = loader
        self._callback = callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._callback(module)
