"""What ``consensus-opt run`` changes in a process that trains; CONTRIBUTING.md has the list.

Each library has its own module, and ``job.py`` holds what they share. A method that the
script sets up itself takes precedence. If the command has no effect, one line says why.
"""

import os
from functools import cache, partial

import torch
from torch import Tensor
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic.node import refuse
from consensus_opt.optimizer.connection import Connection
from consensus_opt.prefix import ddp, deepspeed, fsdp, horovod, parameter_keys, script_calls
from consensus_opt.prefix.ddp.optimizer import adopt
from consensus_opt.prefix.deepspeed import env_file
from consensus_opt.prefix.frameworks import huggingface, lightning
from consensus_opt.prefix.hidden_optimizer import STEPS, Adopter, patch_for_local_steps
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import place
from consensus_opt.prefix.options import Options
from consensus_opt.worker.engine import Engine

_SUBGROUP = (
    "over a sub-group of the ranks; write ddp.register_comm_hook(QuantizedState(), "
    "quantized_hook), or under Horovod use our DistributedOptimizer with quantized_gradients()"
)
_FSDP = "under FSDP1, tensor parallelism or other sharding than that of FSDP2's fully_shard"
_UNKNOWN = (
    "for an optimizer whose gradients pass through none of DDP, FSDP2, Horovod and DeepSpeed; in "
    "place of an all-reduce of your own, write model = DistributedDataParallel(model), or under "
    "MPI optimizer = ConsensusOptimizer(optimizer, method)"
)


@cache
def start(options: str) -> PrefixedJob:
    """Switch the prefix on, with the command's options in a text like ``"replica-size=auto"``."""
    return switch_on(Options.parse(options))


def switch_on(options: Options) -> PrefixedJob:
    """Install the patches that these options need, and return the job of this process.

    Patches that an earlier call has installed follow the new options too.
    """
    job = job_of_process()
    job.configure(options)
    job.is_on = not options.to_plain
    if not Connection.is_in_use:
        UNDER_PREFIX.set()
    if options.to_plain:
        from consensus_opt.prefix.deepspeed import to_plain

        to_plain.install()
        env_file.install()
        return job
    adopters = _patch_engines(job)
    if options.has_local_steps:
        patch_for_local_steps(job)
        STEPS.adopters = adopters
    return job


@cache
def job_of_process() -> PrefixedJob:
    """Return the job that the patches serve; it is off until ``switch_on``."""
    return PrefixedJob(Options.parse("replica-size=auto"))


@cache
def patch_ddp(job: PrefixedJob) -> ddp.Wrappers:
    """Install the patches that all methods need under DDP, and those of the frameworks."""
    # This comes first, so that it sees only what the other patches let through.
    script_calls.install()
    parameter_keys.install()
    huggingface.install(job)
    lightning.install(job)
    return ddp.install(job)


@cache
def _patch_engines(job: PrefixedJob) -> list[Adopter]:
    """Install the patches that all methods need, and return the adopters of optimizers."""
    wrappers = patch_ddp(job)
    sharded = fsdp.install(job)
    horovod.install(job)
    deepspeed.install(job)
    env_file.install()
    if os.environ.get(STORE):
        register_optimizer_step_pre_hook(_refuse_elastic_job)
    register_optimizer_step_post_hook(partial(_report_unhandled, job, set()))
    return [partial(adopt, job, wrappers), sharded.adopt_local]


def _refuse_elastic_job(*_: object) -> None:
    """Raise before an optimizer's step, unless the script is one for an elastic job."""
    if not Connection.is_in_use:
        refuse(
            "an unedited script under consensus-opt run, where each node would train alone",
            "give the script a ConsensusOptimizer, and a loop over optimizer.steps()",
        )


def _report_unhandled(
    job: PrefixedJob, have_stepped: set[int], optimizer: Optimizer, *_: object
) -> None:
    """After an optimizer's step, report gradients that none of the patches has taken over."""
    is_due = job.has_unreported_subgroup or not job.is_handled
    if not is_due or torch.compiler.is_compiling():
        return
    if all(group.get("lr") == 0 for group in optimizer.param_groups):
        return  # torch.distributed.checkpoint takes such a step only to create the state
    if Connection.is_in_use:
        job.yield_to_script()
    elif job.has_unreported_subgroup or not job.awaits_optimizer:
        reason = _reason(job, optimizer)
        # A first step may only create the state of an optimizer that is wrapped afterwards, as in
        # Horovod's broadcast_optimizer_state().
        if reason != _UNKNOWN or id(optimizer) in have_stepped:
            job.step_aside(reason)
    have_stepped.add(id(optimizer))
    job.has_unreported_subgroup = False


def _reason(job: PrefixedJob, optimizer: Optimizer) -> str:
    """Return why the prefix has not taken over this optimizer's gradients."""
    if job.has_unreported_subgroup:
        return "over a sub-group of the ranks" if job.options.names_method else _SUBGROUP
    if place().size == 1:
        return "in a job of one process; start several, as with torchrun"
    if any(map(_is_sharded, Engine(optimizer).parameters())):
        return _FSDP
    return _UNKNOWN


def _is_sharded(parameter: Tensor) -> bool:
    """Recognize DTensors, and the flattened parameters of FSDP1."""
    return hasattr(parameter, "placements") or hasattr(parameter, "_fsdp_flattened")
