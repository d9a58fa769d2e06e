"""Ends a job whose ranks wait for each other: one in our step, another in the script's own call.

A thread looks at the training thread every few seconds. A rank that stays in one of these two
places says so in the job's store, and reads what the others have said. Two ranks are in a deadlock
if the first has begun more steps than the second, and the second more calls on a group of both.
So is a job whose ranks all wait in the script's next call, if that is a barrier on one rank and an
all-reduce on another. A rank that evaluates, saves or sleeps says nothing, however long that takes.
"""

from __future__ import annotations

import json
import linecache
import os
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

from consensus_opt._log import write
from consensus_opt._prefix.guarantees.collectives import ScriptCollectives
from consensus_opt.errors import RankMismatchError

POLL_SECONDS = 2.0
_STUCK_POLLS = 3
"""After so many looks at the same place, a rank tells the others."""
_CONFIRMING_POLLS = 6
"""A deadlock has to be found so many times in a row: the store may hold an earlier state."""
_TORCH = str(Path(torch.__file__).parent)
_DISTRIBUTED = os.path.join(_TORCH, "distributed")
_COLLECTIVES = os.path.join(_DISTRIBUTED, "distributed_c10d.py")
_PAIRED = ("send", "recv")
_PACKAGE = str(Path(__file__).parents[2])
_LIBRARIES = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_ADVICE = (
    "The script has decided differently on these ranks, by something that differs under local "
    "steps, such as the norm of its gradients or its moving average of the weights. Identical "
    "workers decide alike: write consensus-opt run --method quantized_gradients"
)


class Wait(NamedTuple):
    """What a rank that is stuck tells the others.

    Attributes:
        is_ours: Whether it waits in a call of this package, and not in one of the script.
        steps: The calls of this package that it has begun.
        calls: The script's calls that it has begun, by group.
        place: The line of the script.
        collective: The name of torch's collective call in which it waits, if there is one.
    """

    is_ours: bool
    steps: int
    calls: dict[str, int]
    place: str
    collective: str = ""


class Watchdog:
    """The one watchdog of a process.

    Attributes:
        steps: The steps and other collective calls of this package that this rank has begun.
    """

    def __init__(self, collectives: ScriptCollectives, is_waiting: Callable[[], bool]) -> None:
        self.steps = 0
        self._collectives = collectives
        self._is_waiting = is_waiting
        self._store: Any = None
        self._has_started = False
        self._last_look: object = None

    def watch(self, store: Any, rank: int, size: int, device: torch.device) -> None:
        """Watch the calling thread, and meet the other ranks in this store from now on."""
        if store is None:
            return
        self._rank = rank
        self._keys = [f"waits/{each}" for each in range(size)]
        self._device = device
        self._training_thread = threading.get_ident()
        store.set(self._keys[rank], "")
        self._store = store
        if not self._has_started:
            self._has_started = True
            threading.Thread(target=self._run, name="consensus_opt watchdog", daemon=True).start()

    def _run(self) -> None:
        last: Wait | None = None
        polls = 0
        findings = 0
        while True:
            time.sleep(POLL_SECONDS)
            with suppress(RuntimeError):  # the store has ended with its rank, or a group has closed
                wait = self._look()
                if wait != last and polls >= _STUCK_POLLS:
                    self._store.set(self._keys[self._rank], "")
                polls = polls + 1 if wait is not None and wait == last else 0
                last = wait
                text = self._find_deadlock(wait) if wait and polls >= _STUCK_POLLS else ""
                findings = findings + 1 if text else 0
                if findings == _CONFIRMING_POLLS:
                    _end_process(text)

    def _look(self) -> Wait | None:
        """Return where the training thread waits, or None if it does something else."""
        frame = sys._current_frames().get(self._training_thread)
        if frame is None:
            return None
        stack = [(each.f_code.co_filename, line) for each, line in traceback.walk_stack(frame)]
        is_ours = self._is_waiting()
        if not (is_ours or self._is_in_scripts_call(stack)):
            return None
        calls = {name: each.begun for name, each in self._collectives.counts().items()}
        name = frame.f_code.co_name if frame.f_code.co_filename == _COLLECTIVES else ""
        return Wait(is_ours, self.steps, calls, _place(stack), "" if name in _PAIRED else name)

    def _is_in_scripts_call(self, stack: list[tuple[str, int]]) -> bool:
        """A call of NCCL returns at once, and the script then waits anywhere for its GPU."""
        file, line = stack[0]
        if self._collectives.is_in_horovod or file.startswith(_DISTRIBUTED):
            return True
        if ".wait(" in linecache.getline(file, line) and "threading" not in file:
            return True
        # A query would spoil the capture of a CUDA graph, which never stays at one line for long.
        is_same_place = (self.steps, stack) == self._last_look
        self._last_look = self.steps, stack
        is_on_gpu = is_same_place and self._device.type == "cuda"
        return is_on_gpu and not torch.cuda.default_stream(self._device).query()

    def _find_deadlock(self, own: Wait) -> str:
        self._store.set(self._keys[self._rank], json.dumps(own))
        if not self._store.check(self._keys):
            return ""
        texts = self._store.multi_get(self._keys)
        return find_deadlock(self._rank, [Wait(*json.loads(t)) if t else None for t in texts])


def find_deadlock(rank: int, waits: list[Wait | None]) -> str:
    """Describe a deadlock of this rank, given where each rank waits; empty if there is none."""
    own = waits[rank]
    for other, wait in enumerate(waits):
        if own is None or wait is None:
            continue
        if _wait_for_each_other(own, wait):
            return _describe_step(rank, own, other, wait)
        if _wait_for_each_other(wait, own):
            return _describe_step(other, wait, rank, own)
        if all(waits) and _are_mismatched(own, wait):
            return (
                f"rank {rank} waits in {own.collective}, at {own.place}, and rank {other} waits in "
                f"{wait.collective}, at {wait.place}. {_ADVICE}"
            )
    return ""


def _wait_for_each_other(ours: Wait, scripts: Wait) -> bool:
    """Tell whether each of two ranks waits in a call that the other has not entered."""
    if not ours.is_ours or scripts.is_ours or ours.steps <= scripts.steps:
        return False
    return any(
        count > ours.calls.get(group, _unknown(group)) for group, count in scripts.calls.items()
    )


def _are_mismatched(first: Wait, second: Wait) -> bool:
    """Tell whether the same call of the script is another collective on each of two ranks."""
    if first.is_ours or second.is_ours or first.calls != second.calls:
        return False
    return bool(first.collective and second.collective) and first.collective != second.collective


def _unknown(group: str) -> float:
    """Return the calls on a group that a rank does not list: Horovod's appear with their first."""
    return 0 if group.startswith("Horovod") else float("inf")


def _place(stack: list[tuple[str, int]]) -> str:
    """Name the innermost line of the script, or else of the trainer that it uses."""
    outside = [each for each in stack if not each[0].startswith((_PACKAGE, _TORCH, "<"))]
    of_script = [each for each in outside if not each[0].startswith(_LIBRARIES)]
    file, line = (of_script or outside or stack)[0]
    return f"{file}:{line} ({linecache.getline(file, line).strip()})"


def _describe_step(first: int, ours: Wait, second: int, scripts: Wait) -> str:
    return (
        f"rank {first} waits for the other workers in the optimizer's step, at {ours.place}, and "
        f"rank {second} waits in a collective call that rank {first} has not entered, at "
        f"{scripts.place}. {_ADVICE}"
    )


def _end_process(text: str) -> None:
    """End this rank, whose training thread cannot be interrupted; the launcher ends the others."""
    write(f"consensus_opt: {RankMismatchError.__name__}: {text}")
    with suppress(OSError, ValueError, AttributeError):
        sys.stdout.flush()
    os._exit(1)
