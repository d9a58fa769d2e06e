"""The rows of ``verify``, in the order in which they run, and what each of them needs."""

import os
import shutil
import sysconfig
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch

from consensus_opt import controlled_streaming, gossip_sgd, local_sgd, streaming
from consensus_opt.compression.cpu import is_built
from consensus_opt.compression.gradients import cpu_codec
from consensus_opt.compression.gradients import self_check as gradient_check
from consensus_opt.compression.gradients.low_rank import self_check as low_rank_check
from consensus_opt.compression.parameters import cpu_signs, self_check
from consensus_opt.verify import (
    auto,
    engines,
    gradients,
    local_steps,
    low_rank,
    low_rank_gradients,
    prefix,
    scripts,
    unedited,
    zero,
)
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.local_steps import CONTROLLED, DPPF, GOSSIP, STREAMING
from consensus_opt.verify.table import Check, Row
lazy from consensus_opt.backends.horovod.transport import hvd
lazy from consensus_opt.backends.mpi.runtime import MPI

_FP32 = torch.float32
_BF16 = torch.bfloat16
_OF_ANOTHER_MPI = "was built for another MPI than the launcher's"
_WHOLE_MODEL = controlled_streaming(share=1, delay=1)
"""A method that sends all parts in each step, so its result does not depend on their cuts."""


def select(texts: Sequence[str]) -> list[Row]:
    """Return the rows that have one of these texts in their name; without texts, all rows."""
    rows = [*_on_each_rank(), *_between_ranks()]
    if not texts:
        return rows
    for text in texts:
        if not any(text.lower() in row.name.lower() for row in rows):
            raise ValueError(
                f"--only is {text!r}, which is in no row's name; write a part of one of these: "
                + "; ".join(row.name for row in rows)
            )
    selected = [row for row in rows if any(text.lower() in row.name.lower() for text in texts)]
    return [row._replace(compiles=True) for row in selected]  # any may be the first to use a kernel


def _on_each_rank() -> Iterator[Row]:
    for name, source, has_kernels in (
        ("quantized gradients", cpu_codec.SOURCE, gradient_check.has_kernels),
        ("one-bit messages", cpu_signs.SOURCE, self_check.has_kernels),
    ):
        compare = {"against plain operations": partial(_compare_kernels, has_kernels)}
        yield Row(f"kernels: {name}", compare, [partial(_lacks_kernels, source)], compiles=True)
    compare = {"against plain operations": partial(_compare_kernels, low_rank_check.has_kernels)}
    yield Row("kernels: low-rank gradients", compare, [_lacks_gpu_kernels], compiles=True)
    quantized = {
        "fp32": partial(gradients.check_simulation, workers=3, dtype=_FP32),
        "bf16": partial(gradients.check_simulation, workers=2, dtype=_BF16),
        "8 bits": partial(gradients.check_simulation, workers=4, dtype=_FP32, bits=8),
        "2 bits": partial(gradients.check_simulation, workers=3, dtype=_FP32, bits=2),
    }
    yield Row("simulation: quantized gradients", quantized, compiles=True)
    for name, (method, follow) in local_steps.FORMULAS.items():
        check = partial(local_steps.check_simulation, method=method, follow=follow)
        checks = {f"{workers} workers": partial(check, workers=workers) for workers in (2, 4)}
        yield Row(f"simulation: {name}", checks)
    factors: dict[str, Check] = {"exact products": low_rank.check_arithmetic}
    for workers in 2, 4:
        factors[f"{workers} workers"] = partial(low_rank.check_simulation, workers=workers)
    yield Row("simulation: low-rank messages", factors)


def _between_ranks() -> Iterator[Row]:
    needs_torch: list[Check] = [partial(VerifyJob.why_not, engine="torch")]
    needs_deepspeed: list[Check] = [partial(VerifyJob.why_not, engine="deepspeed"), zero.start]
    needs_mpi: list[Check] = [partial(VerifyJob.why_not, engine="mpi"), _start_mpi]
    needs_horovod: list[Check] = [partial(VerifyJob.why_not, engine="horovod"), _start_horovod]

    local = partial(engines.ddp, calls_local_gradients=True)
    yield from _of_backend("DDP", engines.ddp, local, needs_torch)
    yield Row("DDP: quantized_hook", _quantized(engines.hook), needs_torch)
    yield Row("FSDP2: quantized gradients", _quantized(engines.fsdp2), needs_torch)
    yield _low_rank("FSDP2", engines.fsdp2, needs_torch)
    yield Row("FSDP2: local steps", _in_shards(engines.fsdp2, engines.fsdp2), needs_torch)
    yield _auto("FSDP2", engines.fsdp2, needs_torch)
    stages = [partial(zero.train, stage=stage) for stage in range(4)]
    for stage, train in enumerate(stages):
        yield Row(f"ZeRO-{stage}: quantized gradients", _quantized(train), needs_deepspeed)
        yield _low_rank(f"ZeRO-{stage}", train, needs_deepspeed)
    small = [partial(train, reduce_bucket_size=zero.SMALL_BUFFER) for train in stages]
    yield Row("ZeRO: local steps", _in_shards(small[3], small[2]), needs_deepspeed)
    yield _auto("ZeRO", stages[2], needs_deepspeed)
    yield from _of_backend("MPI", engines.mpi, engines.mpi, needs_mpi)
    over_gloo = partial(engines.horovod, name="gloo")  # the default of quantized gradients
    yield from _of_backend("Horovod", over_gloo, engines.horovod, needs_horovod)

    # These come last, because their patches stay.
    command: dict[str, Check] = {"the command": prefix.check_command}
    libraries = {
        "DDP": (scripts.Script, [*needs_torch, _is_under_run]),
        "FSDP2": (scripts.FullyShardedScript, [*needs_torch, _is_under_run]),
        "DeepSpeed": (scripts.DeepSpeedScript, [*needs_deepspeed, _is_under_run]),
        "Horovod": (scripts.HorovodScript, [*needs_horovod, _is_under_run]),
    }
    for name, (script, needs) in libraries.items():
        in_fp32: Trainer = partial(unedited.train, kind=script)
        if name == "DeepSpeed":
            in_fp32 = partial(zero.train, stage=2, is_unedited=True)
        if name != "FSDP2":
            quantized = partial(gradients.check, train=in_fp32, dtype=_FP32)
            yield Row(f"consensus-opt run: {name}", {"fp32": quantized}, needs)
        checks = {**command, **_auto(name, in_fp32, needs).checks}
        yield Row(f"consensus-opt run with auto: {name}", checks, needs, compiles=True)
    for name, (script, needs) in libraries.items():
        checks = command | {"training": partial(unedited.check_local_steps, kind=script)}
        yield Row(f"consensus-opt run with local SGD: {name}", checks, needs)


def _of_backend(name: str, train: Trainer, local: Trainer, needs: list[Check]) -> Iterator[Row]:
    """Yield the rows of one backend; ``local`` is its script for methods with local steps."""
    quantized = _quantized(train)
    for bits in 8, 2:
        quantized[f"{bits} bits"] = partial(gradients.check, train=train, dtype=_FP32, bits=bits)
    by_rank = {key: partial(_with_each_rank_a_worker, check) for key, check in quantized.items()}
    yield Row(f"{name}: quantized gradients", by_rank, needs)
    yield Row(f"{name}: nodes of several ranks", quantized, [*needs, _lacks_nodes])
    yield _low_rank(name, train, needs)

    check = partial(local_steps.check, train=local)
    controlled = partial(check, method=CONTROLLED)
    streamed: dict[str, Check] = {
        "SGD": controlled,
        "AdamW": partial(controlled, uses_adam=True),
        "GradScaler": partial(controlled, overflows=[5]),
        "blocking": partial(check, method=controlled_streaming(share=2)),
        "bf16": partial(check, method=_WHOLE_MODEL, dtype=_BF16),
        "low rank": partial(low_rank.check, train=local),
        "uncompressed": partial(check, method=STREAMING),
        "fp16 messages": partial(check, method=streaming()),
    }
    yield Row(f"{name}: streaming", streamed, needs)
    gossip = {
        "fp32": partial(check, method=GOSSIP),
        "bf16": partial(check, method=GOSSIP, dtype=_BF16),
        "overlapped": partial(check, method=gossip_sgd("one_peer_exponential", overlap=True)),
    }
    yield Row(f"{name}: gossip", gossip, needs)
    periodic = {
        "fp32": partial(check, method=DPPF),
        "bf16": partial(check, method=DPPF, dtype=_BF16),
        "delayed local SGD": partial(check, method=local_sgd(2, delay=1)),
    }
    yield Row(f"{name}: DPPF and local SGD", periodic, needs)
    yield _auto(name, train, needs)


def _auto(name: str, train: Trainer, needs: list[Check]) -> Row:
    check = partial(auto.check, train=train)
    checks: dict[str, Check] = {
        "the real link": check,
        "a fast link": partial(check, link=auto.FAST),
        "a slow link": partial(check, link=auto.SLOW),
    }
    return Row(f"{name}: auto", checks, needs, compiles=True)


def _quantized(train: Trainer) -> dict[str, Check]:
    check = partial(gradients.check, train=train)
    return {"fp32": partial(check, dtype=_FP32), "bf16": partial(check, dtype=_BF16)}


def _low_rank(name: str, train: Trainer, needs: list[Check]) -> Row:
    check = partial(low_rank_gradients.check, train=train)
    checks: dict[str, Check] = {
        "fp32": check,
        "bf16": partial(check, dtype=_BF16),
    }
    return Row(f"{name}: low-rank gradients", checks, needs, compiles=True)


def _in_shards(streamed: Trainer, periodic: Trainer) -> dict[str, Check]:
    check = partial(local_steps.check, is_sharded=True)
    return {
        "streaming": partial(check, train=streamed, method=_WHOLE_MODEL),
        "low rank": partial(low_rank.check, train=streamed),
        "low rank in bf16": partial(low_rank.check, train=periodic, dtype=_BF16),
        "DPPF": partial(check, train=periodic, method=DPPF),
    }


def _with_each_rank_a_worker(check: Check, job: VerifyJob) -> str:
    return check(replace(job, replica_size=1))


def _compare_kernels(has_kernels: Callable[[torch.device], bool], job: VerifyJob) -> str:
    """Return the warning with which a training would fall back to the plain operations."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        if has_kernels(job.device):
            return ""
    return " ".join(str(caught[-1].message).split()) if caught else "they do not work"


def _lacks_kernels(source: Path, job: VerifyJob) -> str:
    if os.environ.get("CONSENSUS_OPT_KERNELS") == "0":
        return "CONSENSUS_OPT_KERNELS is 0"
    if job.device.type == "cuda":
        return _lacks_compiler() if find_spec("triton") else "Triton is not installed"
    return "" if is_built(source) else "they were not compiled; see consensus-opt doctor"


def _lacks_gpu_kernels(job: VerifyJob) -> str:
    return _lacks_kernels(Path(), job) if job.device.type == "cuda" else "only a GPU has them"


def _lacks_compiler() -> str:
    """Look for what Triton needs to build the extension module that launches a kernel."""
    names = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    if not any(map(shutil.which, names)):
        return f"Triton finds no C compiler ({' or '.join(names)}); install one, or name it in CC"
    if not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").exists():
        return "Triton needs Python's C headers; install them, as with apt install python3-dev"
    return ""


def _lacks_nodes(job: VerifyJob) -> str:
    if job.replica_size > 1:
        return ""
    return "it needs equal nodes of several consecutive ranks, or 4 ranks on one node"


def _is_under_run(_: VerifyJob) -> str:
    is_patched = os.environ.get("PYTHON_CONSENSUS_OPT")
    return "start verify without consensus-opt run for this row" if is_patched else ""


def _start_mpi(job: VerifyJob) -> str:
    return "" if MPI.COMM_WORLD.size == job.world.size else f"mpi4py {_OF_ANOTHER_MPI}"


def _start_horovod(job: VerifyJob) -> str:
    hvd.init()
    return "" if hvd.size() == job.world.size else f"Horovod {_OF_ANOTHER_MPI}"
