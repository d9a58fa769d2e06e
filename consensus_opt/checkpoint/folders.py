"""How all ranks save into one folder: in place if it is new, and otherwise through a draft.

The ranks may share one disk or have several. On each disk, one rank *leads*: it does what has to be
done only once. The leader is the rank whose lock file comes first in alphabetical order.

No disk makes its draft current (see ``drafts``) before all drafts are complete. So if the job is
killed when only some disks have done so, the next save or load makes it current on the others too.
"""

import errno
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from consensus_opt.checkpoint import copies, drafts
from consensus_opt.checkpoint.marks import NO_MARK, new_mark, of_all_ranks
from consensus_opt.errors import PeerError
from consensus_opt.migrations import interrupted_saves
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks
from consensus_opt.transports.transport import Transport


class Ranks(NamedTuple):
    """The ranks that save or load together.

    Attributes:
        together: Returns a block at whose end the ranks wait for each other. An error in the block
            is raised on all ranks. The argument says what the block does, for the error message.
        largest: Returns the largest of the ranks' numbers.
    """

    together: Callable[[str], AbstractContextManager[object]]
    largest: Callable[[int], int]


class Save(NamedTuple):
    """A save that is running.

    Attributes:
        target: The folder to write, which exists.
        mark: The ID of this save, which all its files carry.
        leads_disk: Whether this rank acts for all ranks that share its disk.
    """

    target: Path
    mark: int
    leads_disk: bool


def ranks_of(*transports: Transport) -> Ranks:
    """Return the ranks that these transports connect, each along one dimension of a mesh."""

    @contextmanager
    def together(what: str) -> Iterator[None]:
        with ExitStack() as stack:
            for transport in transports:
                stack.enter_context(raise_on_all_ranks(transport, what))
            yield

    def largest(number: int) -> int:
        for transport in transports:
            number = max(of_all_ranks(transport, number))
        return number

    return Ranks(together, largest)


@contextmanager
def saving(
    folder: Path, saved: re.Pattern[str], ranks: Ranks, *, drafts_inside: bool = False
) -> Iterator[Save]:
    """Let the block write a checkpoint, which then replaces the one in ``folder``; collective.

    Args:
        folder: The folder of the checkpoint.
        saved: Matches the relative paths of its files and subfolders. All else is the user's.
        ranks: The ranks that save. The block has to end with a wait for all of them.
        drafts_inside: Whether hidden files go into the folder itself, because its parent belongs to
            someone else.
    """
    what = f"write {folder}"
    mark = ranks.largest(new_mark())
    with ExitStack() as locks:
        with ranks.together(what):
            draft = _draft_of(folder.resolve(), mark, drafts_inside)
            lock = locks.enter_context(draft.locked())
        catch_up([draft.home], ranks)
        with ranks.together(what):
            leads = draft.locks()[0] == lock
            is_used = leads and _prepare(draft, saved)
        replaces = ranks.largest(is_used)
        if replaces:
            with _discarding(draft):
                with ranks.together(what):
                    if leads:
                        copies.make_private_folder(draft.path, like=folder)
                yield Save(draft.path, mark, leads)
                with ranks.together(what):
                    if leads:
                        draft.make_ready(saved.pattern)
                with ranks.together(what):
                    if leads:
                        draft.make_current(saved.pattern)
            with ranks.together(f"replace {folder}"):
                if leads:
                    draft.settle()
                    draft.copy_to_target()
        else:
            yield Save(folder, mark, leads)
        with ranks.together(what):  # the script finds no hidden file when any rank returns
            if leads and replaces:
                draft.remove()
            locks.close()


def before_load(folder: Path, ranks: Ranks) -> None:
    """Let all disks show the same save of a checkpoint, or of those in a folder; collective."""
    real = Path(os.path.realpath(folder))
    catch_up([real.parent, real], ranks)


def catch_up(homes: Iterable[Path], ranks: Ranks) -> None:
    """Make a draft in these folders current if it is current on any other disk; collective."""
    found: list[drafts.Draft] = []
    for home in homes:
        with suppress(OSError):  # the save or the load says what is wrong with the folder
            found += [draft for draft in drafts.in_folder(home) if draft.is_unsettled()]
    marks = {draft.mark for draft in found if draft.is_declared()}
    while mark := ranks.largest(max(marks, default=NO_MARK)):
        marks.discard(mark)
        with ranks.together("complete a save that was interrupted"):
            for draft in found:
                if draft.mark == mark:
                    draft.catch_up()


def _draft_of(folder: Path, mark: int, inside: bool) -> drafts.Draft:
    """Return the draft of a folder, on the same disk, and create the folder that will hold it."""
    if folder.is_dir():
        inside |= os.path.ismount(folder) or not os.access(folder.parent, os.W_OK)
    home, name = (folder, "") if inside else (folder.parent, folder.name)
    with suppress(FileExistsError):
        home.mkdir(parents=True)
    return drafts.Draft(home, name, mark)


def _prepare(draft: drafts.Draft, saved: re.Pattern[str]) -> bool:
    """Clear what killed saves have left; tell whether the folder holds an earlier checkpoint."""
    folder = draft.target
    interrupted_saves.clear(folder)
    drafts.clear_killed_saves(draft, all_agree=True)
    folder.mkdir(exist_ok=True)
    earlier = list(copies.walk(drafts.current(folder), saved))
    for path in folder, *earlier:
        if path.exists() and not os.access(path, os.W_OK):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    return bool(earlier)


@contextmanager
def _discarding(draft: drafts.Draft) -> Iterator[None]:
    """Remove the draft if the block fails on all ranks: it may have filled the disk."""
    try:
        yield
    # The ranks that this rank has lost contact with may go on with the draft, so it stays.
    except PeerError:
        raise
    except Exception:
        with suppress(OSError):
            draft.remove()
        raise
