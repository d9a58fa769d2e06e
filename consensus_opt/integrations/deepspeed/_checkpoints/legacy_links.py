"""``DIR/replica_M/TAG``, the path of release 0.1.0: a DeepSpeed checkpoint of one worker alone.

It is a folder of hard links to the files in ``DIR/TAG``, so either can be copied, moved or deleted,
but space is free only when both are gone. ``DIR/.replica_M.json`` lists the files of each pair.
Where a script has removed one folder, the next save deletes the other's files, if unchanged.

A script that removes ``DIR/TAG`` will remove the other tags that way too. Their hard links then
become symbolic links, which hold no space. Removing those never deletes the files themselves.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from consensus_opt.checkpoint.files import replacing
from consensus_opt.integrations.deepspeed._checkpoints import layout

_Pair = dict[str, dict[str, list[int]]]
"""For the tag's folder and that of its links: size and time of each file that we may delete."""


def link_worker(root: Path, tag: str, worker: int, workers: int, is_complete: bool = True) -> None:
    """Link a worker's files; its whole folder if DeepSpeed still writes them in the background."""
    view, source = root / f"replica_{worker}", layout.worker_folder(root / tag, worker)
    folder, pairs = view / tag, _read_pairs(root, worker)
    pairs.pop(tag, None)
    folder.parent.mkdir(parents=True, exist_ok=True)
    for each in list(view.iterdir()):
        if each.is_symlink() and (each == folder or not each.exists()):
            each.unlink()
    if is_complete:
        _link_files(source, folder)
        if worker == 0:
            layout.write_text(folder / "workers", f"{workers}\n")
        pairs[tag] = {str(each.relative_to(root)): _stamps(each) for each in (source, folder)}
    else:
        _delete(folder, _stamps(folder))
        with suppress(OSError):  # the user's files are in it, or the file system has no links
            folder.symlink_to(os.path.relpath(source, folder.parent))
    layout.write_text(_record(root, worker), json.dumps(pairs))
    for script in root.glob("zero_to_*.py") if worker == 0 else ():
        shutil.copy(script, view)


def prune(root: Path, worker: int, next_tag: str) -> None:
    """Finish the deletions that a script has begun since the last save."""
    pairs, view = _read_pairs(root, worker), root / f"replica_{worker}"
    older = [tag for tag in pairs if tag != next_tag]
    deletes_tags = any((view / tag).is_dir() and not (root / tag).is_dir() for tag in older)
    for tag in older:
        if not _prune(root, tag, pairs[tag]):
            del pairs[tag]
        elif deletes_tags:
            _make_symbolic(root, pairs[tag])
    if older:
        layout.write_text(_record(root, worker), json.dumps(pairs))


def _record(root: Path, worker: int) -> Path:
    return root / f".replica_{worker}.json"


def _read_pairs(root: Path, worker: int) -> dict[str, _Pair]:
    """Return the pair of each tag; none if the script has removed all of ``replica_M``."""
    is_kept = _record(root, worker).is_file() and (root / f"replica_{worker}").is_dir()
    return json.loads(_record(root, worker).read_text()) if is_kept else {}


def _make_symbolic(root: Path, pair: _Pair) -> None:
    """Replace the hard links of an unchanged pair by symbolic links."""
    source, folder = pair
    if any(_stamps(root / name) != stamps for name, stamps in pair.items()):
        return
    with suppress(OSError):  # the file system has no symbolic links
        for file in layout.saved_files(root / source):
            link = root / folder / f".{file.name}"
            link.symlink_to(os.path.relpath(file.resolve(), link.parent.resolve()))
            link.replace(link.with_name(file.name.removeprefix(layout.PREFIX)))
    pair.update({source: {}, folder: _stamps(root / folder)})


def _link_files(source: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for file in layout.saved_files(folder):
        file.unlink()
    for file in layout.saved_files(source):
        link = folder / file.name.removeprefix(layout.PREFIX)
        try:
            os.link(file, link)
        except OSError:  # the file system has no hard links
            with file.open("rb") as original, replacing(link) as copy:
                shutil.copyfileobj(original, copy)


def _stamps(folder: Path) -> dict[str, list[int]]:
    found = {file.name: file.lstat() for file in layout.saved_files(folder)}
    return {name: [each.st_size, each.st_mtime_ns] for name, each in found.items()}


def _prune(root: Path, tag: str, pair: _Pair) -> bool:
    """Delete one folder of a pair if the other is gone; return whether the pair stays."""
    if all((root / name).is_dir() for name in pair):
        return True
    for name, stamps in pair.items():
        _delete(root / name, stamps)
    _delete(root / tag, {})  # the last worker finds it empty
    return False


def _delete(folder: Path, stamps: dict[str, list[int]]) -> None:
    """Delete these files if they are unchanged, and the folder if only its count is left."""
    with suppress(OSError):  # other workers delete in the folder of the tag at the same time
        if _stamps(folder) == stamps:
            for name in stamps:
                (folder / name).unlink()
            if set(os.listdir(folder)) <= {layout.COUNT, "workers"}:
                shutil.rmtree(folder, ignore_errors=True)
