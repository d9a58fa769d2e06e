"""Python runs this file at its start: a process of a job hands its program to server.py.

The process stays as the one that the launcher knows. It passes signals on to the program, and ends
with the program's status or signal.
"""

import gc
import os
import pickle
import signal
import socket
import sys
from contextlib import suppress
from select import select

SERVERS = "CONSENSUS_OPT_PRELOAD"
NAMESPACES = [f"/proc/self/ns/{kind}" for kind in ("net", "uts", "mnt")]
_READ_AT_START = ("HF_", "MALLOC_", "LD_PRELOAD", "OMP_NUM_THREADS", "PYTHONHASHSEED", "TORCH_LOGS")
_RANKS = ("RANK", "OMPI_COMM_WORLD_RANK", "HOROVOD_RANK")
_SIGNALS = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGCONT")


def conditions() -> tuple[object, ...]:
    """What a fork cannot change, so that it has to be the same here and in the server."""
    variables = {k: v for k, v in os.environ.items() if k.startswith(_READ_AT_START)}
    return os.path.realpath(sys.prefix), variables


def hand_over(command: list[str]) -> None:
    """Let a server run the command, and end as it does; return if the server declines."""
    rank = next((os.environ[name] for name in _RANKS if name in os.environ), "")
    if rank == os.environ.get("CONSENSUS_OPT_FRESH_RANK"):
        return
    with socket.socket(socket.AF_UNIX) as server, server.makefile("rb") as answers:
        server.connect(os.path.join(os.environ[SERVERS], str(int(rank or 0) % 2)))
        namespaces = [os.open(path, os.O_RDONLY) for path in NAMESPACES]
        socket.send_fds(server, [b"."], [0, 1, 2, *namespaces])
        for descriptor in namespaces:
            os.close(descriptor)
        server.sendall(pickle.dumps((conditions(), command, {**os.environ}, os.getcwd(), sys.path)))
        if (pid := pickle.load(answers)) is None:
            return

        def pass_on(number: int, _: object) -> None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

        for name in _SIGNALS:
            signal.signal(signal.Signals[name], pass_on)
        server.sendall(b".")
        # If a signal comes just before a blocking call, its handler runs only after that call.
        while not select([server], [], [], 0.5)[0]:
            pass
        status = pickle.load(answers)
    if status < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    os._exit(status)


gc.set_threshold(50_000)  # at 700, collections take a fifth of the time of importing torch

if os.environ.get(SERVERS) and "CONSENSUS_OPT_RUN" in os.environ:
    words = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    is_our_code = words[:1] == ["-c"] and "from consensus_opt." in words[1]
    if words and (is_our_code or words[0] == "-m" or os.path.isfile(words[0])):
        try:
            hand_over(words)
        except (OSError, EOFError) as error:  # Python would go on, and run the program again
            sys.exit(f"the server that preloads torch is gone ({error!r}); try pytest --no-preload")
