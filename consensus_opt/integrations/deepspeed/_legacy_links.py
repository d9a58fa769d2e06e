"""``DIR/replica_M/TAG``, the path of release 0.1.0: a DeepSpeed checkpoint of one worker alone.

It is a folder of hard links to the files in ``DIR/TAG``, so either can be copied, moved or deleted.
Space is free when both are gone. So ``DIR/.replica_M.json`` lists the files of each pair, and where
a script has removed one folder, the next save deletes the other's files, if they are unchanged.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from consensus_opt.integrations.deepspeed import _layout as layout

_Pair = dict[str, dict[str, list[int]]]
"""For both folders, relative to ``DIR``: size and time of each file, by name."""


def link_worker(root: Path, tag: str, worker: int, workers: int, is_complete: bool = True) -> None:
    """Link a worker's files; its whole folder if DeepSpeed still writes them in the background."""
    view, source = root / f"replica_{worker}", layout.worker_folder(root / tag, worker)
    record, folder = root / f".{view.name}.json", view / tag
    pairs = json.loads(record.read_text()) if record.is_file() and view.is_dir() else {}
    pairs = {old: pair for old, pair in pairs.items() if old != tag and _prune(root, old, pair)}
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
    layout.write_text(record, json.dumps(pairs))
    for script in root.glob("zero_to_*.py") if worker == 0 else ():
        shutil.copy(script, view)


def _link_files(source: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for file in layout.saved_files(folder):
        file.unlink()
    for file in layout.saved_files(source):
        link = folder / file.name.removeprefix(layout.PREFIX)
        try:
            os.link(file, link)
        except OSError:  # the file system has no hard links
            shutil.copyfile(file, link)


def _stamps(folder: Path) -> dict[str, list[int]]:
    found = {file.name: file.stat() for file in layout.saved_files(folder)}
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
