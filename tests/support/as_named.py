"""For tests of streaming's arithmetic whose workers have optima of their own on purpose."""

from collections.abc import Iterator
from contextlib import contextmanager

from consensus_opt.optimizer.fall_back import FallBack
from consensus_opt.patching import patched


@contextmanager
def as_named() -> Iterator[None]:
    """Keep streaming from falling back on identical workers; it also decorates a function."""
    with patched(FallBack, falls_back=False):
        yield
