"""Runs a function on real ranks: forked processes in one gloo group, with a time limit."""

import faulthandler
import gc
import multiprocessing
import os
import pickle
import tempfile
import time
import traceback
from collections.abc import Callable, Collection
from multiprocessing.connection import wait
from typing import Any

import torch
import torch.distributed as dist

PRELOADED = [
    "torch.distributed.checkpoint._fsspec_filesystem",
    "torch.distributed.fsdp",
    "torch.distributed.optim",
    "torch.distributed.tensor.experimental",
    "torch.profiler",
    "torch.utils.serialization",
    "torch._dynamo.backends.common",
    "consensus_opt.backends.ddp_watch",
    "consensus_opt.integrations.ddp",
    "consensus_opt.integrations.torch_distributed",
]
"""The fork server imports these modules once, which saves each rank about half of its time."""

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(PRELOADED)


class RankFailed(AssertionError):
    """A rank raised, died or ran past the time limit."""


def run_ranks(
    n: int,
    function: Callable[..., Any],
    *args: Any,
    timeout: float = 120.0,
    setup: Callable[[], None] | None = None,
) -> list[Any]:
    """Run ``function(rank, *args)`` in n processes of one gloo group and return what each returned.

    ``function`` must be importable. So must ``setup``, which each rank calls before it connects.

    Raises:
        RankFailed: A rank has failed. The message has its traceback.
    """
    outcomes = run_ranks_loosely(n, function, *args, timeout=timeout, setup=setup)
    failed = [f"rank {m}: {o}" for m, o in enumerate(outcomes) if isinstance(o, RankFailed)]
    if failed:
        raise RankFailed("\n".join(failed))
    return outcomes


def run_ranks_loosely(
    n: int,
    function: Callable[..., Any],
    *args: Any,
    timeout: float = 120.0,
    lost: Collection[int] = (),
    setup: Callable[[], None] | None = None,
) -> list[Any]:
    """Like ``run_ranks``, but a rank that failed has a ``RankFailed`` as its outcome.

    Nobody waits for ranks that are ``lost``.
    """
    with tempfile.TemporaryDirectory() as folder:
        pipes = [_context.Pipe(duplex=False) for _ in range(n)]
        processes = [
            _context.Process(
                target=_child, args=(m, n, folder, pipes[m][1], setup, function, args), daemon=True
            )
            for m in range(n)
        ]
        for process in processes:
            process.start()
        for _, writer in pipes:
            writer.close()
        try:
            return _collect([reader for reader, _ in pipes], processes, timeout, lost)
        finally:
            for process in processes:
                process.kill()
                process.join()


def _collect(
    readers: list[Any], processes: list[Any], timeout: float, lost: Collection[int]
) -> list[Any]:
    outcomes: list[Any] = [RankFailed(f"no answer within {timeout} s") for _ in readers]
    waiting = dict(zip(readers, range(len(readers)), strict=True))
    deadline = time.monotonic() + timeout
    while set(waiting.values()) - set(lost) and time.monotonic() < deadline:
        for reader in wait(list(waiting), timeout=max(0.0, deadline - time.monotonic())):
            m = waiting.pop(reader)
            try:
                outcomes[m] = pickle.loads(reader.recv_bytes())
            except EOFError:
                processes[m].join(5)
                outcomes[m] = RankFailed(f"died with exit code {processes[m].exitcode}")
    return outcomes


def _child(
    rank: int,
    n: int,
    folder: str,
    pipe: Any,
    setup: Callable[[], None] | None,
    function: Callable[..., Any],
    args: tuple[Any, ...],
) -> None:
    faulthandler.enable()  # a rank that dies in a native library says where
    gc.freeze()  # or a garbage collection copies all memory that is shared with the forkserver
    torch.set_num_threads(1)
    if setup is not None:
        setup()
    try:
        if n > 1:
            os.environ.update(RANK=str(rank), WORLD_SIZE=str(n), LOCAL_RANK=str(rank))
            dist.init_process_group(
                "gloo", init_method=f"file://{folder}/store", rank=rank, world_size=n
            )
        pipe.send_bytes(pickle.dumps(function(rank, *args)))
        # Nobody leaves while others still talk to it.
        if n > 1:
            dist.barrier()
    except BaseException:
        pipe.send_bytes(pickle.dumps(RankFailed(traceback.format_exc())))
        time.sleep(0.2)
    finally:
        pipe.close()
        os._exit(0)
