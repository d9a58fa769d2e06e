"""Gives this process the patches of ``consensus-opt run``, with the options that the command makes.

The ranks cannot train in new processes, because these could not join MPI's job or share an
exclusive GPU. So one process on each node shows only that the command reaches a script.
"""

import gc
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from consensus_opt.backends.launcher import local_rank
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import patched
from consensus_opt.prefix import command as run_command
from consensus_opt.prefix import patches
from consensus_opt.transports.raise_on_all_ranks import gather_json
from consensus_opt.verify.job import VerifyJob

STEPS = 16
"""The value of ``--total-steps``."""
FLAGS = f"--method controlled_streaming --total-steps {STEPS}"
_DYNAMIC = "HOROVOD_DYNAMIC_PROCESS_SETS"
_COMMAND = "import runpy, sys; runpy.run_path(sys.argv[1])['run'](sys.argv[2:])"
"""Like the installed command, this does not import torch."""
_SCRIPT = """import json, os, sys, torch
{}
has_patches = "consensus_opt.prefix.patches" in sys.modules
print(json.dumps(os.environ["PYTHON_CONSENSUS_OPT"] * has_patches), os.getenv({!r}), sep="\\n")
"""


def check_command(job: VerifyJob) -> str:
    """Start a script with the README's command, and keep the options that it gets; collective."""
    uses_horovod = "horovod.torch" in sys.modules
    if ("options", uses_horovod) in job.connections:
        return ""
    options, fault = _try_command(job, uses_horovod) if local_rank() == 0 else ("", "")
    of_ranks, faults = zip(*gather_json(job.world, [options, fault]), strict=True)
    if not any(faults):
        job.connections["options"] = job.connections["options", uses_horovod] = max(of_ranks)
    return fault


def _try_command(job: VerifyJob, uses_horovod: bool) -> tuple[str, str]:
    """Return the options with which a script's patches start, and what has gone wrong."""
    start = "import horovod.torch" if uses_horovod else "torch.optim.SGD([torch.zeros(1)])"
    flags = f"{FLAGS} --replica-size {job.replica_size}"
    script = [sys.executable, "-c", _SCRIPT.format(start, _DYNAMIC)]
    line = [sys.executable, "-c", _COMMAND, run_command.__file__, *flags.split(), "--", *script]
    variables = {name: value for name, value in os.environ.items() if name != _DYNAMIC}
    ended = subprocess.run(
        line, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    said = " ".join(ended.stderr.split())[-300:]
    if ended.returncode:
        return "", f"it ends with status {ended.returncode}: {said}"
    *_, options, dynamic = ended.stdout.splitlines()
    if not json.loads(options):
        return "", f"it has no effect on a script. {said}"
    if uses_horovod and job.replica_size > 1 and dynamic != "1":
        return "", f"it does not set {_DYNAMIC}, which the fallback to Horovod's transport needs"
    return json.loads(options), ""


@contextmanager
def as_under_run(job: VerifyJob, has_method: bool = False) -> Iterator[None]:
    """Patch the libraries for the rest of this process; a method needs ``check_command`` first."""
    patches.start(f"replica-size={job.replica_size}")
    if has_method:
        patches.start(job.connections["options"])
    with patched(Connection, is_in_use=False):  # the patches would yield to the earlier rows
        yield
    gc.collect()  # idle gloo groups cost CPU time
