"""Checkpoints: the mean model to deploy, and a consistent state of all workers to resume from.

::

    FOLDER/step-00001200/worker-0-of-4.pt    this worker's model, optimizer and extra
    FOLDER/step-00001200/mean.pt             the state dict of the mean model
    FOLDER/step-00001200/complete.pt         the number of workers, written last

``save``, ``load`` and ``save_mean`` are collective. If one rank fails in them, all ranks raise.

Note:
    Each file is written as a draft, so that a crash leaves no partial file. An earlier checkpoint
    of the same step is replaced only when the new one is complete. Frozen tensors that are
    identical on all workers are stored only in ``mean.pt``, or in a ``frozen.pt`` on a node that
    cannot see that file. So are the weights under ``auto()``, ``quantized_gradients()`` and
    ``low_rank_gradients()``, where each rank has a file for its residuals, and each disk has one
    ``optimizer.pt``.
"""

import copy
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from consensus_opt.checkpoint import drafts, folders, model_state, shared
from consensus_opt.checkpoint.files import check_readable, read, stand_in, write
from consensus_opt.checkpoint.marks import mark_of, marked, of_all_ranks
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, raise_on_all_ranks
from consensus_opt.transports.transport import SoloTransport, Transport
from consensus_opt.worker.handshake import Call

__all__ = ["latest", "load", "members", "read", "save", "save_mean", "worker_name", "write"]

_COMPLETE = "complete.pt"
_SAVED = re.compile(r"(worker-\d+-of-\d+|complete|mean|frozen|optimizer)\.pt")


def save(
    folder: str | Path,
    model: nn.Module,
    optimizer: ConsensusOptimizer,
    extra: Any = None,
    *,
    evaluate: Callable[[], object] | None = None,
) -> Path:
    """Save all workers and the mean model in a new subfolder of ``folder``, and return its path.

    Args:
        folder: The parent folder; each checkpoint gets a subfolder ``step-CLOCK``.
        model: The module that is trained, which must not be sharded.
        optimizer: Its optimizer. Parameters that it holds in addition to the model's are saved too.
        extra: Other state of this worker: tensors, NumPy values and plain types.
        evaluate: Every rank calls it while its model holds the mean, which saves the transfer of a
            separate ``averaged()`` block. An error in it is raised only on its own rank.

    Raises:
        TypeError: If ``extra`` holds other objects; nothing is written then.
    """
    _check(optimizer, "save")
    optimizer.connect()  # the check of a round in flight may move the clock
    if optimizer.workers.identical is not None:  # with local steps, the rounds have seen to that
        optimizer.workers.identical.agree_on_clock()
    state = _step_folder(folder, optimizer.clock)
    with optimizer.workers.own_weights():
        return optimizer.workers.save_to(state, partial(_save, model, optimizer, extra, evaluate))


def _save(
    model: nn.Module,
    optimizer: ConsensusOptimizer,
    extra: object,
    evaluate: Callable[[], object] | None,
    folder: Path,
) -> None:
    if optimizer.workers.is_left_out:
        return
    transport = _handshake(optimizer, Call.SAVE)
    _check_readable(
        transport, extra=extra, model=model.state_dict(), optimizer=optimizer.state_dict()
    )
    others = _extra_parameters(model, optimizer)
    with folders.saving(folder, _SAVED, folders.ranks_of(transport)) as saving:
        state = saving.target
        number, count = _file_index(model, optimizer)
        with optimizer.averaged():
            frozen = shared.write_mean(optimizer, saving, optimizer.mean_model.state_dict_of(model))
            mean_of_others = copy.deepcopy(others.state_dict())
            if evaluate is not None:
                evaluate()
        own_state = shared.write_optimizer(optimizer, saving)
        with raise_on_all_ranks(transport, f"write {state}"):
            worker = {
                "model": model_state.omit(model.state_dict(), frozen),
                "others": others.state_dict(),
                "mean of others": mean_of_others,
                "optimizer": own_state,
                "extra": extra,
            }
            write(state / worker_name(number, count), marked(worker, saving.mark))
        with raise_on_all_ranks(transport, f"complete {state}"):
            if saving.leads_disk:
                write(state / _COMPLETE, count)


def load(
    folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer, step: int | None = None
) -> Any:
    """Load the latest complete checkpoint, or that of a step; return this worker's ``extra``.

    With the same number of workers, each gets its own state, and a job that is not elastic
    continues bitwise identically.

    With a different number, every worker starts from the mean model, and worker m
    takes the optimizer state and ``extra`` of saved worker ``m % saved_workers``. A worker whose
    file is missing takes another's, so one node's disk is enough.

    Args:
        folder: The folder passed to :func:`save`, or one checkpoint's folder, even if renamed.
        model: The module, built as for the run that saved; DDP and ``torch.compile`` may differ.
        optimizer: Its optimizer.
        step: The step of the checkpoint; by default the latest that all ranks see.

    Raises:
        FileNotFoundError: On every rank, if one of them sees no complete checkpoint.
        RuntimeError: On every rank, if a file is damaged, or is of another save.

    Note:
        With a different number of workers the clock continues; the cycle of a time-varying topology
        and the state of the control are reset.
    """
    _check(optimizer, "load")
    with optimizer.workers.own_weights():
        extra = optimizer.workers.atomically(partial(_load, folder, model, optimizer, step))
    optimizer.workers.after_loading()
    return extra


def _load(
    folder: str | Path, model: nn.Module, optimizer: ConsensusOptimizer, step: int | None
) -> Any:
    transport = _handshake(optimizer, Call.LOAD)
    ranks = folders.ranks_of(transport)
    folders.before_load(Path(folder), ranks)
    state = _find(folder, step, transport)
    if optimizer.workers.context.ranks_per_node > 1:
        _follow_saved_method(state, optimizer)
    number, files = _file_index(model, optimizer)
    with raise_on_all_ranks(transport, f"load {state}"):
        saved = read(state / _COMPLETE)
        paths = [state / worker_name(index, saved) for index in range(saved)]
        present = [file for file in paths if file.exists()]
        path = paths[number % saved]
        if present and path not in present and not _has_private(model, optimizer):
            # In an elastic job ranks change, and a node's disk has one file.
            is_usual = optimizer.workers.context.is_elastic
            path = present[0] if is_usual else stand_in(path, present, number)
        worker = shared.read_worker(path)
        same = saved == files
        takes_mean = not same and (present == paths or (state / shared.MEAN).exists())
        weights = read(state / shared.MEAN) if takes_mean else worker["model"]
        _check_one_save(state, {mark_of(worker), mark_of(weights if takes_mean else worker)})
    if not optimizer.workers.context.is_elastic:  # a node that has left saves by itself
        _check_one_save(state, of_all_ranks(transport, mark_of(worker)))
    with raise_on_all_ranks(transport, f"load {state}"):
        if not same and _has_private(model, optimizer):
            raise ValueError(
                f"it has {saved} workers' files, this job needs {files}, and each rank has its own "
                "experts; resume with as many ranks as saved it, or load the experts yourself from "
                "checkpoint.members()"
            )
        model_state.load_into(model, weights)
        others = worker["others" if same else "mean of others"]
        _extra_parameters(model, optimizer).load_state_dict(others)
        optimizer.load_state_dict(shared.whole_optimizer(worker["optimizer"], state))
    return worker["extra"]


def _follow_saved_method(state: Path, optimizer: ConsensusOptimizer) -> None:
    """Take the method of the saved job, which decides whether a worker's ranks share a file."""
    with raise_on_all_ranks(optimizer.transport, f"load {state}"):
        for file in sorted(state.glob(f"worker-*-of-{read(state / _COMPLETE)}.pt"))[:1]:
            optimizer.follow_saved_method(read(file, mmap=True)["optimizer"][KEY])


def latest(folder: str | Path) -> int | None:
    """Return the step of the latest complete checkpoint that this rank sees, or None."""
    return max(_states(folder), default=None)


def members(folder: str | Path, step: int | None = None) -> list[dict[str, Any]]:
    """Return the state dict of each worker's model, to serve them together; not collective.

    ``torch.func.stack_module_state`` makes one batched model of them. Their mean prediction is what
    ``optimizer.ensemble`` returns in training. ``folder`` and ``step`` are as for :func:`load`.

    Raises:
        FileNotFoundError: If there is no complete checkpoint.
        RuntimeError: If its files are of different saves.
    """
    state = _find(folder, step, SoloTransport())
    workers = read(state / _COMPLETE)
    models = []
    marks = set()
    for number in range(workers):
        worker = shared.read_worker(state / worker_name(number, workers))
        models.append(worker["model"])
        marks.add(mark_of(worker))
    _check_one_save(state, marks)
    return models


def save_mean(path: str | Path, model: nn.Module, optimizer: ConsensusOptimizer) -> None:
    """Save the state dict of the mean model in one file, which rank 0 writes.

    Raises:
        RuntimeError: On every rank, if rank 0 could not write.
        ValueError: If replicas are sharded.
    """
    _check(optimizer, "save_mean")
    optimizer.workers.save_to(Path(path), partial(_save_mean, model, optimizer))


def _save_mean(model: nn.Module, optimizer: ConsensusOptimizer, path: Path) -> None:
    transport = _handshake(optimizer, Call.SAVE_MEAN)
    with optimizer.averaged():
        mean = optimizer.mean_model.state_dict_of(model)
        with raise_on_all_ranks(transport, f"write {path}"):
            if transport.rank == 0 and not optimizer.workers.is_left_out:
                path.parent.mkdir(parents=True, exist_ok=True)
                write(path, mean)


def _handshake(optimizer: ConsensusOptimizer, call: Call) -> Transport:
    """Check that all ranks are in this call, and return their transport."""
    optimizer.connect()
    optimizer.workers.handshake(call)
    return optimizer.transport


def _check_one_save(state: Path, marks: set[int]) -> None:
    if len(marks) > 1:
        raise RuntimeError(
            f"the files in {state} are of {len(marks)} different saves, and a checkpoint loads "
            "only as a whole; copy its folder with all files to each disk, or pass an earlier step="
        )


def _extra_parameters(model: nn.Module, optimizer: ConsensusOptimizer) -> nn.ParameterList:
    """Return the optimizer's parameters that are not the model's."""
    own = {id(parameter) for parameter in model.parameters()}
    held = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return nn.ParameterList(parameter for parameter in held if id(parameter) not in own)


def _file_index(model: nn.Module, optimizer: ConsensusOptimizer) -> tuple[int, int]:
    """Return the index of this rank's file, and the number of files; a collective call.

    The ranks of a worker share one file, unless they have tensors or residuals of their own.
    """
    transport = optimizer.transport
    has_own = _has_private(model, optimizer) or optimizer.workers.identical is not None
    number, files = transport.rank, 1 if transport.batch else transport.size
    for inside in transport.levels()[:-1]:
        in_worker = bool(gather_numbers(inside, [has_own]).any())
        if gather_numbers(transport, [in_worker]).any():
            number, files = number * inside.size + inside.rank, files * inside.size
    return number, files


def _has_private(model: nn.Module, optimizer: ConsensusOptimizer) -> bool:
    parameters = list(model.parameters())
    return len(optimizer.workers.context.inventory.named(parameters)) < len(parameters)


def _step_folder(folder: str | Path, step: int) -> Path:
    return Path(folder, f"step-{step:08d}")


def _states(folder: str | Path) -> dict[int, Path]:
    """Return the complete checkpoints in a folder by their steps; the folder itself may be one."""
    folder = drafts.current(Path(folder))
    states: dict[int, Path] = {}
    for entry in sorted(folder.glob("*step-*")):
        if name := re.fullmatch(r"\.?(step-(\d+))(\.old)?", entry.name):
            path = drafts.current(folder / name[1])
            if os.path.exists(path / _COMPLETE):
                states.setdefault(int(name[2]), path)
    if (folder / _COMPLETE).exists():
        for worker in sorted(folder.glob("worker-*.pt"))[:1]:
            states.setdefault(read(worker)["optimizer"][KEY]["clock"], folder)
    return states


def _find(folder: str | Path, step: int | None, transport: Transport) -> Path:
    """Return the checkpoint's folder for a step, or for the latest step that all ranks have."""
    with raise_on_all_ranks(transport, f"read {folder}"):
        states = _states(folder)
    if step is None:
        steps = gather_numbers(transport, [max(states, default=-1)]).flatten().tolist()
        if (step := int(min(steps))) < 0:
            raise FileNotFoundError(
                f"rank {steps.index(step)} finds no complete state in {folder}; give the folder "
                "that was given to consensus_opt.checkpoint.save, and on a new node copy it from "
                "any other"
            )
    return states.get(step, _step_folder(folder, step))


def worker_name(worker: int, workers: int) -> str:
    """Return the name of a worker's file."""
    return f"worker-{worker}-of-{workers}.pt"


def _check(optimizer: ConsensusOptimizer, call: str) -> None:
    workers = optimizer.workers
    workers.context.check_outside_join(f"checkpoint.{call}()")
    if call != "save_mean":
        optimizer.mean_model.check_absent(f"checkpoint.{call}()")
    if workers.shards.size > 1 or not (call == "save_mean" or optimizer.inner.state_dict()):
        raise ValueError(
            "consensus_opt.checkpoint takes unsharded replicas and optimizers, and here the engine "
            "holds them; write engine.save_checkpoint(folder) with DeepSpeed, and "
            "consensus_opt.integrations.fsdp.save(folder, model, optimizer) with fully_shard"
        )


def _check_readable(transport: Transport, **parts: object) -> None:
    """Raise on all ranks if any rank would be unable to read its saved state back.

    That rank raises ``TypeError``, and the others raise ``RuntimeError``.
    """
    try:
        with raise_on_all_ranks(transport, "save"):
            for name, part in parts.items():
                check_readable(part, name)
    except RuntimeError as error:
        cause = error.__cause__
        while isinstance(cause, RuntimeError):  # one for each level of the transport
            cause = cause.__cause__
        if isinstance(cause, TypeError):
            raise cause from None
        raise
