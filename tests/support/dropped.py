"""A later release of a library, which has dropped a name: the real one, with that name deleted."""

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

import pytest

from consensus_opt.patching import TESTED


def without(path: str, function: Callable[[], Any]) -> Any:
    """Call a function while ``package.module.Class.name`` is gone; return it or its ImportError."""
    owner, _, name = path.rpartition(".")
    with pytest.MonkeyPatch.context() as library:
        library.delattr(resolve_name(owner), name)
        try:
            return function()
        except ImportError as error:
            return str(error), resolve_name(path.partition(".")[0]).__version__


def assert_explained(path: str, found: Any) -> None:
    """The error names the installed version, the missing name, and what to install."""
    library, *_, name = path.split(".")
    assert isinstance(found, tuple), f"the job started without {path}"
    text, version = found
    assert f"{library} {version}" in text
    assert name in text
    assert f"pip install {library}=={TESTED[library]}" in text
