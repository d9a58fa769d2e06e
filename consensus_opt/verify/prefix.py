"""Gives this process the patches of ``consensus-opt run``, with the options of a task.

The ranks cannot train in new processes, because those could not join MPI's job or share an
exclusive GPU. So the trainings run in this process. One subprocess on each node shows only that the
real command reaches a script.
"""

import gc
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from consensus_opt.backends.launcher import local_rank
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import patched
from consensus_opt.prefix import command as run_command
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task

_DYNAMIC = "HOROVOD_DYNAMIC_PROCESS_SETS"
_COMMAND = "import runpy, sys; runpy.run_path(sys.argv[1])['run'](sys.argv[2:])"
"""Starts ``consensus-opt run`` without importing torch, as the installed command does."""
_SCRIPT = """import os, sys, torch
{}
patches = sys.modules.get("consensus_opt.prefix.patches")
print(bool(patches and patches.job_of_process().options.method.auto), os.getenv({!r}))
"""


def check_command(job: VerifyJob) -> str:
    """Start a script with the README's command, unless that has worked already; collective."""
    uses_horovod = "horovod.torch" in sys.modules
    if job.connections.get(("command", uses_horovod)):
        return ""
    fault = _try_command(job, uses_horovod) if local_rank() == 0 else ""
    job.connections["command", uses_horovod] = not gather_numbers(job.world, [bool(fault)]).any()
    return fault


def _try_command(job: VerifyJob, uses_horovod: bool) -> str:
    """Return why the command's options do not reach a script, or an empty text if they do."""
    start = "import horovod.torch" if uses_horovod else "torch.optim.SGD([torch.zeros(1)])"
    flags = "--method", "auto", "--replica-size", str(job.replica_size)
    script = [sys.executable, "-c", _SCRIPT.format(start, _DYNAMIC)]
    line = [sys.executable, "-c", _COMMAND, run_command.__file__, *flags, "--", *script]
    variables = {name: value for name, value in os.environ.items() if name != _DYNAMIC}
    ended = subprocess.run(
        line, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    said = " ".join(ended.stderr.split())[-300:]
    if ended.returncode:
        return f"it ends with status {ended.returncode}: {said}"
    *_, has_method, dynamic = ended.stdout.split()
    if has_method != "True":
        return f"it has no effect on a script. {said}"
    if uses_horovod and job.replica_size > 1 and dynamic != "1":
        return f"it does not set {_DYNAMIC}, which the fallback to Horovod's transport needs"
    return ""


@contextmanager
def as_under_run(job: VerifyJob, task: Task) -> Iterator[None]:
    """Patch the libraries for the rest of this process, which then takes the task's method."""
    options = Options.parse(f"replica-size={job.replica_size}")
    steps = None if task.method.keeps_workers_identical else task.steps
    patches.switch_on(replace(options, method=task.method, total_steps=steps))
    with patched(Connection, is_in_use=False):  # the patches would yield to the earlier rows
        yield
    gc.collect()  # idle gloo groups cost CPU time
