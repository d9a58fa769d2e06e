"""What each of four ranks runs: every plan once from its start, and once from its checkpoint.

torchrun --nproc-per-node 4 -m tests.differential.changes.worker FOLDER ENGINE:SEED...

The name of a scenario may take the place of a seed.
"""

import gc
import sys
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from tests.differential.changes.engines import ENGINES, can_overflow
from tests.differential.changes.plans import draw
from tests.differential.changes.scenarios import SCENARIOS
from tests.support.engines import closing_groups, wait_for_each_gather
from tests.support.launchers import report


def start(engine: str) -> tuple[int, Any]:
    """Initialize the backend, and return the rank and a barrier."""
    if engine == "Horovod":
        hvd = import_module("consensus_opt.integrations.horovod")
        hvd.init()
        return hvd.rank(), hvd.barrier
    if engine == "MPI":
        world = import_module("mpi4py.MPI").COMM_WORLD
        return world.rank, world.Barrier
    if engine.startswith("ZeRO"):
        deepspeed = import_module("deepspeed")
        deepspeed.get_accelerator().is_fp16_supported = lambda: True  # also on an older CPU
        deepspeed.init_distributed("gloo")
        wait_for_each_gather()
    else:
        dist.init_process_group("gloo")
    return dist.get_rank(), dist.barrier


def main(folder: str, cases: list[str]) -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    lost_state = "training goes on without|there is no .*worker|not all workers"
    warnings.filterwarnings("error", lost_state)
    rank, barrier = start(cases[0].partition(":")[0])
    results: dict[str, list[Any]] = {case: [] for case in cases}
    gc.collect()
    gc.freeze()  # each run collects garbage, and need not search the libraries again
    for case, is_resumed in closing_groups((c, r) for c in cases for r in (False, True)):
        engine, _, seed = case.partition(":")
        if seed in SCENARIOS:
            if not is_resumed:
                SCENARIOS[seed][0](engine, rank, Path(folder, f"{engine} {seed}"))
                results[case].append("passed")
            continue
        plan = draw(int(seed), can_overflow(engine))
        if rank == 0:  # the last line names the job that hangs
            print(case, plan, "resumed" * is_resumed, flush=True)
        training = ENGINES[engine](plan, rank, Path(folder, f"{engine} {seed}"), is_resumed)
        training.run()
        results[case].append((training.weights, training.scales))
        for parameter in training.model.parameters():  # torch cannot free a cycle through these
            (parameter._post_accumulate_grad_hooks or {}).clear()
        del training
        barrier()
    report(rank, results)
    barrier()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
