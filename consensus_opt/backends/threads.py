"""The threads that work beside training. None fails silently, or outlives what it serves."""

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future

import torch

from consensus_opt.log import LOG

_JOIN_SECONDS = 2.0


def start[Result](call: Callable[[], Result], name: str) -> Future[Result]:
    """Run a call in a new daemon thread; Python would wait at exit for an executor's thread."""
    outcome = Future[Result]()
    uses_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    gpu = torch.cuda.current_stream().device if uses_gpu else None

    def run() -> None:
        try:
            if gpu is not None:
                torch.cuda.set_device(gpu)  # a new thread would create a context on GPU 0
            outcome.set_result(call())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return outcome


def repeat[Owner](
    action: Callable[[Owner], None],
    owner: Owner,
    seconds: float,
    name: str,
    outlasts_exit: bool = False,
) -> None:
    """Call ``action(owner)`` at this interval, until the owner is freed or the process exits.

    The first exception is logged, and no exception ends the thread. With ``outlasts_exit`` the
    thread goes on while Python's exit handlers run, so its action must not wait inside of torch.
    """
    reference = weakref.ref(owner)
    running = threading.Lock()  # unlike an event, a finalizer may use it in any thread
    running.acquire()

    def run() -> None:
        has_failed = False
        while not running.acquire(timeout=seconds) and (living := reference()) is not None:
            try:
                action(living)
            except Exception as error:
                if not has_failed:
                    LOG.warning(
                        "consensus_opt: the thread '%s' goes on after %s", name, repr(error)
                    )
                has_failed = True
            del living

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    weakref.finalize(owner, _stop, thread, running).atexit = not outlasts_exit


def _stop(thread: threading.Thread, running: threading.Lock) -> None:
    """Wait for the thread: if it returned from torch while Python exits, it would abort."""
    running.release()
    if thread is not threading.current_thread():
        thread.join(_JOIN_SECONDS)
