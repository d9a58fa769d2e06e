"""For tests of streaming's arithmetic whose workers have optima of their own on purpose."""

from collections.abc import Iterator
from contextlib import contextmanager

from consensus_opt.optimizer.choices import Choices
from consensus_opt.patching import patched


@contextmanager
def as_named() -> Iterator[None]:
    """Keep streaming from falling back on identical workers; it also decorates a function."""
    with patched(Choices, falls_back=False):
        yield
