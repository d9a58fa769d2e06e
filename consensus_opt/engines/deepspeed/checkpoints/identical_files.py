"""Stores the files that identical workers have in common once, as hard links inside a tag's folder.

Each worker saves its own files first, because buffers and ``client_state`` may differ between them.

All files stay separate on a disk without hard links, and with DeepSpeed's decoupled writer.
"""

import os
import pickletools
import re
from contextlib import suppress
from pathlib import Path
from zipfile import BadZipFile, ZipFile

import torch

from consensus_opt.engines.deepspeed.checkpoints import layout

_DEVICE = re.compile(r"(cuda|xpu|npu|hpu):\d+")


def link_to_worker_0(folder: Path, worker: int) -> None:
    """Replace each of a worker's files by a link to worker 0's, if their contents are equal.

    A file stays if worker 0 has saved on another disk, or if the user has given it other rights.
    """
    if not torch.serialization.get_crc32_options():
        return
    for file in list(layout.worker_folder(folder, worker).glob("*mp_rank_*_states.pt")):
        original = folder / file.name.removeprefix(layout.PREFIX)
        link = file.with_name(".link")
        with suppress(OSError, BadZipFile):
            is_alike = not file.is_symlink() and _access(file) == _access(original)
            if is_alike and _contents(file) == _contents(original):
                os.link(original, link)
                link.replace(file)
        link.unlink(missing_ok=True)  # the mount may rename nothing


def _access(file: Path) -> tuple[int, int]:
    """Return the mode and group, which hard links share."""
    status = file.lstat()
    return status.st_mode, status.st_gid


def _contents(file: Path) -> list[object]:
    """Return the pickle in a file of ``torch.save``, and the checksum stored for each tensor.

    The numbers of devices are left out: they differ between ranks, and DeepSpeed loads to the CPU.
    """
    found: list[object] = []
    with ZipFile(file) as archive:
        for record in archive.infolist():
            name = record.filename.partition("/")[2]
            if name.startswith("data/"):
                found += [name, record.file_size, record.CRC]
            elif name == "data.pkl":
                for operation, value, _ in pickletools.genops(archive.read(record)):
                    device = _DEVICE.fullmatch(value) if isinstance(value, str) else None
                    found += [operation.name, device[1] if device else repr(value)]
    return found
