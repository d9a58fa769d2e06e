"""What each of four ranks runs: every script plain, and then every script under the prefix.

torchrun --nproc-per-node 4 -m tests.differential.habits.worker FOLDER ENGINE:SEED...
"""

import faulthandler
import gc
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from consensus_opt.gradient_sync.hook import _CONNECTIONS
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from tests.differential.habits.frameworks import FRAMEWORKS
from tests.differential.habits.libraries import LIBRARIES, own_group
from tests.differential.habits.loop import Loop
from tests.differential.habits.scripts import STEPS, Outcome, Script, draw
from tests.support.engines import closing_groups, wait_for_each_gather
from tests.support.launchers import report

HANG_SECONDS = 200
"""A script that takes so long ends the job, which prints where each rank was."""


def start(engine: str) -> tuple[int, Callable[[], Any]]:
    """Initialize the backend, and return the rank and a barrier."""
    if engine == "Horovod":
        hvd = import_module("horovod.torch")
        hvd.init()
        return hvd.rank(), lambda: hvd.barrier()  # the prefix replaces that function
    if engine.startswith("ZeRO"):
        deepspeed = import_module("deepspeed")
        deepspeed.get_accelerator().is_fp16_supported = lambda: True  # also on an older CPU
        deepspeed.init_distributed("gloo")
        wait_for_each_gather()
    else:
        dist.init_process_group("gloo")
    own_group()
    return dist.get_rank(), dist.barrier


def options(engine: str, script: Script) -> str:
    """Return the variable that the command would set; a framework knows its number of steps."""
    text = f"replica-size={script.replica_size},method={script.method.encode().hex()}"
    return text if engine in FRAMEWORKS else f"{text},total-steps={STEPS}"


def run(engine: str, script: Script, rank: int, path: Path) -> Outcome:
    if engine in FRAMEWORKS:
        return FRAMEWORKS[engine](script, path)
    return Loop(LIBRARIES[engine](script, rank), path).run()


def main(folder: str, cases: list[str]) -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    rank, barrier = start(cases[0].partition(":")[0])
    results: dict[str, list[Any]] = {case: [] for case in cases}
    job = None
    gc.collect()
    gc.freeze()  # each run collects garbage, and need not search the libraries again
    for has_prefix, case in closing_groups((p, c) for p in (False, True) for c in cases):
        engine, _, seed = case.partition(":")
        script = draw(engine, int(seed))
        if rank == 0:  # the last line names the job that hangs
            print(case, script, "under the prefix" * has_prefix, flush=True)
        faulthandler.dump_traceback_later(HANG_SECONDS, exit=True)
        if has_prefix:
            job = patches.switch_on(Options.parse(options(engine, script)))
            _CONNECTIONS.clear()  # their groups have been closed
        outcome = run(engine, script, rank, Path(folder, f"{case} {has_prefix}"))
        has_fallen_back = job is not None and job.options.method != job.given_method
        results[case].append((outcome, has_fallen_back))
        barrier()
    report(rank, results)
    barrier()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
