"""The folders in which the replicas of a sharded model save, and their replacement by a new save.

``torch.distributed.checkpoint`` writes in place. So a save over an earlier one goes to drafts, and
counts once replica 0 has replaced its folder. If a kill stops the others from following, their
drafts are found by the mark that each folder of a save holds.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from consensus_opt._log import warn
from consensus_opt.checkpoint import _drafts
from consensus_opt.checkpoint._marks import shared_mark
from consensus_opt.checkpoint.files import replacing
from consensus_opt.integrations.worker_checkpoints import folder
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, raise_on_all_ranks

_MARK = "mark"
_COUNT = "workers"
_METADATA = ".metadata"
"""What ``torch.distributed.checkpoint`` writes last."""
_DRAFTS = _drafts.Drafts(re.compile(r"__\d+_\d+\.distcp|\.metadata(\.tmp)?|mark|workers"))


@contextmanager
def saving(parent: Path, optimizer: ConsensusOptimizer, others: Transport) -> Iterator[Path]:
    """Yield the folder that this replica writes; collective.

    ``others`` connects the replicas that save together. The block may use only the shards' group.
    """
    replica = optimizer.transport.rank
    shards = optimizer.workers.shards
    own = folder(parent, replica)
    leads = shards.rank == 0
    mark = shared_mark(others)
    is_alone = others.size < optimizer.transport.size
    with _together(shards, others, parent):
        if leads:
            _finish_earlier_save(parent, replica)
    is_used = gather_numbers(shards, [leads and (own / _METADATA).exists()]).any()
    is_used = gather_numbers(others, [bool(is_used)]).any()
    target = _drafts.draft(own) if is_used else own
    with _drafts.discarding(own):
        with _together(shards, others, parent):
            if leads:
                _write(target / _MARK, f"step {optimizer.clock}" if is_alone else mark)
            if leads and replica == 0:
                _write(target / _COUNT, optimizer.transport.size)
        with _together(shards, others, parent):
            yield target
    for is_turn in replica == 0, replica > 0:
        with _together(shards, others, parent):
            if leads and is_turn:
                _DRAFTS.replace(own)


def to_load(parent: Path, replica: int) -> tuple[Path, Path]:
    """Return the folders of the saved replica that this one loads, and of the saved replica 0."""
    first = _drafts.current(folder(parent, 0))
    count = _read(first / _COUNT)
    saved = int(count) if count else len(list(parent.glob("replica_*")))
    if not saved:
        raise FileNotFoundError(
            f"{parent} holds no {folder('', 0)}; pass the folder that was "
            "passed to consensus_opt.integrations.fsdp.save, on a disk that every rank sees"
        )
    found = _of_latest_save(parent, replica % saved)
    own = folder(parent, replica % saved)
    if found is None and own.exists():
        warn(
            f"{own} is of another save than {first}, so this replica loads the second; to continue "
            "exactly, save on all replicas together, and copy the folder as a whole",
            stacklevel=4,
        )
        found = first
    return found or own, first


def _of_latest_save(parent: Path, replica: int) -> Path | None:
    """Return the folder or draft of a replica that has replica 0's mark."""
    mark = _read(_drafts.current(folder(parent, 0)) / _MARK)
    own = folder(parent, replica)
    drafts = (_drafts.draft(own, kind) for kind in ("ready", "draft"))
    places = _drafts.current(own), *(each for each in drafts if (each / _METADATA).exists())
    return next((each for each in places if each.exists() and _read(each / _MARK) == mark), None)


def _finish_earlier_save(parent: Path, replica: int) -> None:
    """Give this replica's part of the latest save its name, and remove what else a kill left."""
    own = folder(parent, replica)
    _drafts.recover(own)
    found = _of_latest_save(parent, replica)
    if found is not None and found != own:
        found.rename(_drafts.draft(own))
        _DRAFTS.replace(own)
    _DRAFTS.clean(own)


@contextmanager
def _together(shards: Transport, others: Transport, parent: Path) -> Iterator[None]:
    with (
        raise_on_all_ranks(shards, f"write {parent}"),
        raise_on_all_ranks(others, f"write {parent}"),
    ):
        yield


def _write(file: Path, value: object) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with replacing(file) as stream:
        stream.write(f"{value}\n".encode())


def _read(file: Path) -> str | None:
    return file.read_text().strip() if file.is_file() else None
