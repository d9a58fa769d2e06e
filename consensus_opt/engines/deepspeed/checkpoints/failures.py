"""Raises an error of one rank on all ranks, so that a full disk leaves no rank waiting."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from consensus_opt.checkpoint.folders import Ranks
from consensus_opt.checkpoint.marks import NO_MARK, marked
from consensus_opt.engines.deepspeed.library import all_gather
from consensus_opt.errors import PeerError
from consensus_opt.patching import patched


@contextmanager
def deferring(errors: list[Exception]) -> Iterator[None]:
    """Add an error of the block to ``errors`` and go on, because collective calls follow."""
    try:
        yield
    except Exception as error:
        errors.append(error)


@contextmanager
def on_all_ranks(what: str) -> Iterator[list[Exception]]:
    """Wait for all ranks after the block, and raise on all of them if it has failed on one.

    A rank that has failed raises its own error. The block may add errors to the yielded list.
    """
    errors: list[Exception] = []
    with deferring(errors):
        yield errors
    try:
        reasons = all_gather([f"{type(error).__name__}: {error}" for error in errors])
    except RuntimeError as error:
        raise PeerError(f"the ranks could not {what}, because one did not answer") from error
    if errors:
        raise errors[0]
    for rank, texts in enumerate(reasons):
        if texts:
            raise RuntimeError(f"rank {rank} could not {what}: {texts[0]}")


ALL_RANKS = Ranks(on_all_ranks, lambda number: max(all_gather(number)))


@contextmanager
def writing(engine: Any, folder: Path, mark: int = NO_MARK, prefix: str = "") -> Iterator[None]:
    """Return a block in which DeepSpeed's saved files get a mark and a prefix to their names.

    The mark is the ID of the save. A write that fails raises on all ranks, at the end of the block.
    """
    writer = engine.checkpoint_engine
    plain_save = writer.save

    def save(state_dict: dict[str, Any], path: str) -> None:
        file = Path(path).with_name(prefix + Path(path).name)
        with deferring(errors):
            plain_save(marked(state_dict, mark) if mark else state_dict, str(file))

    with on_all_ranks(f"write {folder}") as errors:
        copy_script = deferring(errors)(engine._copy_recovery_script)
        with patched(writer, save=save), patched(engine, _copy_recovery_script=copy_script):
            yield
