"""The tools with which the package changes other libraries; CONTRIBUTING.md lists each change.

Where a library has dropped a name, its patch is skipped if nothing is lost by that. Otherwise
:func:`require` fails when the job starts, and not hours later at a save or a restart.
"""

import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import wraps
from operator import attrgetter
from types import FrameType, ModuleType
from typing import Any
from weakref import WeakMethod

import wrapt

TESTED = {
    "accelerate": "1.16.0",
    "deepspeed": "0.20.4",
    "horovod": "0.28.1",
    "lightning": "2.6.6",
    "torch": "2.16.0",
    "transformers": "5.27.1",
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


def rebind(name: str, original: Any, replacement: Any) -> None:
    """Replace a function in all modules, because some have imported it by its name."""
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and vars(module).get(name) is original:
            vars(module)[name] = replacement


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
    wrapt.register_post_import_hook(callback, name)


def wrap_after_import(module: str, path: str, around: Callable[..., Any]) -> None:
    """Apply :func:`wrap` to a module's ``"function"`` or ``"Class.method"`` once it is imported."""
    after_import(module, lambda found: wrap(*wrapt.resolve_path(found, path)[:2], around))
