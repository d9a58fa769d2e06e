"""The folders of a DeepSpeed checkpoint of several workers. Nothing here sends a message.

::

    DIR/latest            the tag, written when all workers have saved
    DIR/TAG/              worker 0, where DeepSpeed and its tools look for the model
    DIR/TAG/replica_M/    each other worker
    DIR/TAG/replicas      their number

Release 0.1.0 wrote ``DIR/replica_M/TAG``. Those checkpoints load, and ``legacy_links.py`` still
provides those paths.

One rank of each node runs the functions that write, so several may run at once on a shared disk.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from consensus_opt._log import warn
from consensus_opt.checkpoint._drafts import Drafts, entries, recover
from consensus_opt.checkpoint._drafts import draft as draft
from consensus_opt.checkpoint.files import replacing

COUNT = "replicas"
PREFIX = "replica."
_SAVED = re.compile(
    r".*mp_rank_\d+_(model|optim)_states\.pt|consensus_rank_\d+\.pt|replica(s|_\d+)|workers"
)
_DRAFTS = Drafts(_SAVED)
replace_by_draft = _DRAFTS.replace
clean = _DRAFTS.clean


def worker_folder(folder: Path, worker: int) -> Path:
    """Return the folder of a worker inside the folder of a tag."""
    return folder / f"replica_{worker}" if worker else folder


def state_file(folder: Path, rank: int) -> Path:
    """Return the file with the state of consensus of one rank of a worker."""
    return folder / f"consensus_rank_{rank}.pt"


def latest(root: Path, worker: int = 0) -> str | None:
    """Return the tag of the last complete checkpoint; None if there is none."""
    file = root / "latest"
    legacy_files = (root / f"replica_{m}" / "latest" for m in (0, worker))
    other = next((each for each in legacy_files if each.is_file()), file)
    tag, others_tag = _read(file), _read(other)
    if tag is None or tag == others_tag:
        return others_tag
    if (root / tag / COUNT).is_file() and not (other.parent / tag).exists():
        return tag
    return _read(_newer(file, other))


def _newer(file: Path, other: Path) -> Path:
    """Choose between DeepSpeed's file and that of release 0.1.0: neither updates the other's."""
    older, newer = sorted([file, other], key=lambda each: each.stat().st_mtime_ns)
    warn(
        f"{newer} and {older} belong to different checkpoints, and the first is used because it "
        "was modified last; to load the other one, move the first away",
        stacklevel=1,
    )
    return newer


def worker_folders(root: Path, tag: str) -> list[Path]:
    """Return the folder of each worker that saved; one folder if DeepSpeed alone did.

    With node-local storage, only some of the folders are on this node.
    """
    recover(root / tag)
    count = _read(root / tag / COUNT)
    if count is not None and not (root.name == "replica_0" and (root / tag).is_symlink()):
        return [worker_folder(root / tag, m) for m in range(int(count))]
    names = (
        each.name.removeprefix("replica_")
        for each in root.glob("replica_*")
        if (each / tag).is_dir()
    )
    found = max((int(name) + 1 for name in names if name.isdecimal()), default=0)
    saved = int(_read(root / "replica_0" / tag / "workers") or found)
    folders = [root / f"replica_{m}" / tag for m in range(saved)]
    plain = next((root / tag).glob("*_model_states.pt"), None)  # saved by DeepSpeed alone
    legacy = next((root / "replica_0" / tag).glob("*_model_states.pt"), None)
    plain_is_newer = plain and legacy and _newer(plain, legacy) == plain
    return [root / tag] if plain_is_newer or not folders else folders


def add_prefixes(folder: Path) -> None:
    """Rename the other workers' files: ``ds_to_universal`` would take them for worker 0's."""
    for file in _of_other_workers(folder):
        if file.match("*mp_rank_*_states.pt") and not file.name.startswith(PREFIX):
            with suppress(FileNotFoundError):
                file.rename(file.with_name(PREFIX + file.name))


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
    return [each for each in folder.glob("*.pt") if _SAVED.fullmatch(each.name)]


def check_present(folder: Path) -> None:
    """Raise ``FileNotFoundError`` if a worker's folder holds no model."""
    if not any(folder.glob("*_model_states.pt")):
        raise FileNotFoundError(
            f"{folder} should hold a worker's model and does not: the save was interrupted, or the "
            "files are on another node's disk; copy the whole folder of the tag here, or pass "
            "an earlier tag"
        )


def holds_checkpoint(folder: Path) -> bool:
    """Return whether saving into this folder would overwrite a checkpoint."""
    return any(_SAVED.fullmatch(each.name) for each in folder.glob("*"))


def write_text(file: Path, text: str) -> None:
    """Write a small file atomically."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with replacing(file) as stream:
        stream.write(text.encode())


def _of_other_workers(folder: Path) -> list[Path]:
    others = (each for each in entries(folder) if each.match("replica_*"))
    return [file for each in others for file in entries(each)]


def _read(file: Path) -> str | None:
    return file.read_text().strip() if file.is_file() else None
