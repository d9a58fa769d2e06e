"""The folders of a DeepSpeed checkpoint of several workers. Nothing here sends a message.

::

    DIR/latest            the tag, written when all workers have saved
    DIR/TAG/              worker 0, where DeepSpeed and its tools look for the model
    DIR/TAG/replica_M/    each other worker
    DIR/TAG/replicas      their number
"""

import re
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from consensus_opt.checkpoint import drafts, files
from consensus_opt.migrations import deepspeed_folders

COUNT = "replicas"
PREFIX = "replica."
"""Precedes the other workers' file names, or ``ds_to_universal`` would take them for worker 0's.
"""
SAVED = re.compile(
    r"replica(s|_\d+)|(replica_\d+/)?"
    r"([^/]*mp_rank_\d+_(model|optim)_states\.pt|consensus_rank_\d+\.pt|workers|\.link)"
)


def worker_folder(folder: Path, worker: int) -> Path:
    """Return the folder of a worker inside the folder of a tag."""
    return folder / f"replica_{worker}" if worker else folder


def state_file(folder: Path, rank: int) -> Path:
    """Return the file with the state of consensus of one rank of a worker."""
    return folder / f"consensus_rank_{rank}.pt"


def latest(root: Path, worker: int = 0) -> str | None:
    """Return the tag of the last complete checkpoint; None if there is none."""
    file = deepspeed_folders.latest_file(root, worker)
    if not file.is_file():
        return None
    with files.naming(file):
        tag = drafts.current(file).read_text().strip()
        if not tag and not saved_files(drafts.current(root)):
            raise ValueError("it is empty")
        if not any(drafts.current(each / tag).is_dir() for each in (root, file.parent)):
            raise ValueError(f"there is no folder for its tag {tag[:80]!r}")
    return tag


def worker_folders(root: Path, tag: str) -> list[Path]:
    """Return the folder of each worker that saved; one folder if DeepSpeed alone did.

    With node-local storage, only some of the folders are on this node.
    """
    folder = drafts.current(root / tag)
    count = files.read_number(folder / COUNT)
    if count and not deepspeed_folders.is_link_to_tag(root, tag):
        return [worker_folder(folder, m) for m in range(count)]
    return deepspeed_folders.worker_folders(root, tag, files.read_number) or [folder]


@contextmanager
def without_prefixes(folder: Path, hidden: Collection[Path] = ()) -> Iterator[Path]:
    """Yield a folder in which a worker's files have DeepSpeed's names, and ``hidden`` is absent."""
    if not hidden and not any(folder.glob(f"{PREFIX}*")):
        yield folder
        return
    with tempfile.TemporaryDirectory() as links:
        for file in set(folder.iterdir()).difference(hidden):
            Path(links, file.name.removeprefix(PREFIX)).symlink_to(folder.resolve() / file.name)
        yield Path(links)


def saved_files(folder: Path) -> list[Path]:
    """Return the files of one worker's checkpoint, without those of the user."""
    return [file for file in folder.glob("*.pt") if SAVED.fullmatch(file.name)]


def check_present(folder: Path) -> None:
    """Raise ``FileNotFoundError`` if a worker's folder holds no model."""
    if not any(folder.glob("*_model_states.pt")):
        raise FileNotFoundError(
            f"{folder} should hold a worker's model and does not: the save was interrupted, or the "
            "files are on another node's disk; copy the whole folder of the tag here, or pass "
            "an earlier tag"
        )
