"""Jobs of tests import torch once for all of them, instead of for seconds in each process.

The real launcher starts its processes as always. Each hands its program to a server that has torch
imported and runs it in a fork, with that process's arguments, environment and streams. Signals and
the exit status are passed on. Even and odd ranks use different servers, so that they differ in
hash seed and addresses as new processes do.

This holds for all jobs of ``launchers.execute``, but for those with ``FRESH`` in their environment.
With ``FRESH_RANK_0`` rank 0 starts and ends as a user's process does.
Other scripts and modules take part with ``FORKED``, and ``python -c`` only if it names the package.
``pytest --no-preload`` turns it off.
"""

import os
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

FRESH = {"CONSENSUS_OPT_PRELOAD": ""}
FORKED = {"CONSENSUS_OPT_RUN": ""}
FRESH_RANK_0 = {"CONSENSUS_OPT_FRESH_RANK": "0"}
_HERE = Path(__file__).parent


def start() -> ExitStack:
    """Start the servers, which import nothing before the first job; closing the stack ends them."""
    stack = ExitStack()
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    paths = [*filter(None, [os.environ.get("PYTHONPATH")]), str(_HERE)]
    os.environ.update(dict.fromkeys(FRESH, folder), PYTHONPATH=os.pathsep.join(paths))
    os.environ["HF_HUB_OFFLINE"] = "1"  # as for jobs in namespaces, which the servers would decline
    for parity in "01":
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(os.path.join(folder, parity))
            listener.listen()
            server = subprocess.Popen(
                [sys.executable, "-u", _HERE / "server.py", str(listener.fileno())],
                env={**os.environ, **FRESH, "OMP_NUM_THREADS": "1"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,  # a pipe, like most of the streams that will take its place
                pass_fds=[listener.fileno()],
            )
        stack.enter_context(server)
    return stack
