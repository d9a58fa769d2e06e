"""Until its last three users have dropped their calls."""

from collections.abc import Callable


def moved(module: str, /, **paths: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` that finds nothing."""

    def find(name: str) -> object:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find
