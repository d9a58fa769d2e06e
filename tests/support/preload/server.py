"""Import torch once, and run each program that sitecustomize.py hands over in a fork.

    python server.py DESCRIPTOR_OF_A_LISTENING_SOCKET

The server ends when its standard input closes.
"""

import atexit
import ctypes
import gc
import importlib
import inspect
import os
import pickle
import runpy
import signal
import socket
import sys
import threading
import weakref
from contextlib import suppress
from functools import cache
from pathlib import Path
from select import select
from types import ModuleType
from typing import NoReturn

from sitecustomize import NAMESPACES, conditions

# Neither the package nor an engine: what their imports do, and in which order, is under test.
MODULES = (
    "torch._dynamo",
    "torch._inductor.lowering",
    "torch._inductor.scheduler",
    "torch.distributed.checkpoint",
    "torch.distributed.launcher",
    "torch._dynamo.backends.common",
    "torch.distributed.fsdp",
    "torch.distributed.optim",
    "torch.utils.cpp_extension",
    "torch.utils.serialization",
    "click",
    "hypothesis.strategies",
    "matplotlib.axes",
    "networkx",
    "psutil",
    "pytest",
    "quantiphy",
    "scipy.signal",
    "sklearn.datasets",
    "sklearn.metrics",
    "sklearn.model_selection",
    "transformers.models",  # its index of names alone: Trainer and models load on demand
)


@cache
def preload() -> None:
    gc.disable()
    kept: dict[str, ModuleType] = {}
    atexit.register(lambda: [sys.modules.pop(name, None) for name in kept])  # runs last
    for name in MODULES:
        importlib.import_module(name)
    kept |= {k: v for k, v in sys.modules.items() if k not in ("sys", "builtins", "__main__")}
    skip_teardown(kept)
    index_modules()
    gc.freeze()
    gc.enable()


def skip_teardown(modules: dict[str, ModuleType]) -> None:
    """Let forks end without freeing what is loaded by now, which would copy most of its memory.

    A program's own modules and libraries end as always: their exit handlers run before these.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))
    for finalizer in list(weakref.finalize._registry):  # torch unregisters each of its operators
        finalizer.atexit = False
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):
        libc.on_exit(libc._exit, None)
        libc.__cxa_atexit(libc.fflush, None, None)


def index_modules() -> None:
    """Fill the cache of ``inspect``, which searches all modules for each frame that is not in it.

    torchrun calls ``inspect.stack()`` in each step of its rendezvous.
    """
    inspect.getmodule(inspect.currentframe())
    for name in ("runpy", "importlib._bootstrap", "importlib._bootstrap_external"):
        inspect.modulesbyfile[f"<frozen {name}>"] = name


def accept(listener: socket.socket) -> socket.socket:
    """Return each client in a process of its own."""
    while sys.stdin not in select([listener, sys.stdin], [], [])[0]:
        preload()
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return client
        client.close()
    with suppress(ChildProcessError):  # so that `time pytest` counts the forks
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    os._exit(0)


def take_over(client: socket.socket) -> list[str]:
    """Return the client's command, in a process with the client's streams and environment."""
    _, descriptors, _, _ = socket.recv_fds(client, 1, 3 + len(NAMESPACES))
    streams = descriptors[:3]
    with client.makefile("rb") as request:
        theirs, command, environment, folder, sys.path[:] = pickle.load(request)
    if theirs != conditions() or not all(map(enter, NAMESPACES, descriptors[3:], strict=True)):
        client.sendall(pickle.dumps(None))
        os._exit(0)
    os.setpgrp()  # no session: Linux would give it a share of the CPU, which MPI spends on spinning
    ready, tell_ready = os.pipe()
    if pid := os.fork():
        supervise(client, pid, tell_ready)
    os.read(ready, 1)  # the client passes signals on from now
    for descriptor in (ready, tell_ready, client.detach()):
        os.close(descriptor)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    return command


def enter(own: str, theirs: int) -> bool:
    """Move into a namespace of the client, as a node behind a shaped link has; False if refused."""
    with open(theirs, "rb"):
        is_same = os.path.samestat(os.stat(own), os.fstat(theirs))
        return is_same or ctypes.CDLL(None).setns(theirs, 0) == 0


def supervise(client: socket.socket, pid: int, tell_ready: int) -> NoReturn:
    """Tell the client how its program ended; kill the program and its forks if the client ends."""

    def tell_status() -> None:
        client.sendall(pickle.dumps(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))

    try:
        client.sendall(pickle.dumps(pid))
        os.write(tell_ready, client.recv(1))
        threading.Thread(target=tell_status).start()
        client.recv(1)
    finally:
        os.killpg(0, signal.SIGKILL)


def run(command: list[str]) -> None:
    """Do what ``python *command`` does, with random numbers as unseeded as there."""
    sys.modules["torch"].default_generator.seed()
    sys.modules["numpy"].random.seed()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    importlib.invalidate_caches()
    main = sys.modules["__main__"] = ModuleType("__main__")
    if command[0] == "-m":
        sys.argv = command[1:]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(command[1])  # the public functions drop the module too early
    elif command[0] == "-c":
        sys.argv = ["-c", *command[2:]]
        sys.path.insert(0, "")
        exec(command[1], vars(main))
    else:
        script = Path(command[0]).absolute()
        sys.argv, main.__file__ = command, str(script)
        sys.path.insert(0, str(script.resolve().parent))
        exec(compile(script.read_bytes(), script, "exec"), vars(main))


if __name__ == "__main__":
    os.setpgrp()
    run(take_over(accept(socket.socket(fileno=int(sys.argv[1])))))
