"""The jobs that compare our methods with tuned rivals, on tasks that see each sample once."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import Job

SEEDS = (0, 1, 2)
TUNING_SEED = 9
LINKS = (10, 2)
"""A link is named by the time of an fp32 all-reduce, in steps without a network."""


@dataclass(frozen=True)
class Contender:
    """A method with its settings. The fields after the title are those of a `Job`."""

    title: str
    method: str
    flags: str = ""
    length: float = 1

    def job(self, task: str, seed: int) -> Job:
        """Return the job that gives its loss, which does not depend on the link."""
        return Job(task, "torchrun", self.method, seed, flags=self.flags, length=self.length)

    def longer(self, length: float) -> Contender:
        return replace(self, length=length)

    def with_lr(self, lr: str) -> Contender:
        flags = f"{self.flags} --lr {lr}".strip()
        return replace(self, title=f"{self.title}, learning rate {lr}", flags=flags)


def powersgd(rank: int, start: int = 2, bf16: bool = True) -> Contender:
    title = f"PowerSGD in {'bf16' if bf16 else 'fp32'}, rank {rank}, start {start}"
    flags = f"--powersgd {rank} --powersgd-start {start}"
    return Contender(title, "PowerSGD", f"{flags} --powersgd-bf16" if bf16 else flags)


def local_sgd(period: int, delay: int) -> Contender:
    """Its rounds are sent in 8 bits, and overlap with the next `delay` steps."""
    flags = f"--period {period} --set delay={delay} --set compress=int8"
    return Contender(f"local SGD, period {period}, delay {delay}", "local_sgd", flags)


def diloco(period: int, delay: int, lr: float, momentum: float) -> Contender:
    """Its rounds are those of `local_sgd`, and its outer optimizer has Nesterov's momentum."""
    outer = {"type": "SGD", "lr": lr, "momentum": momentum, "nesterov": True}
    flag = f"--set 'outer={json.dumps(outer, separators=(',', ':'))}'"
    title = f"DiLoCo, period {period}, delay {delay}, outer rate {lr} and momentum {momentum}"
    return Contender(title, "diloco", f"{local_sgd(period, delay).flags} {flag}")


FP32 = Contender("fp32", "fp32")
FP16 = Contender("fp16", "fp16")
LONGER = FP32.longer(1.5)
"""It shows how much further steps lower the loss."""
RANK_ONE = powersgd(1, bf16=False)
"""A task can tell methods apart if this ends at least three standard errors behind fp32."""
QUANTIZED = Contender("`quantized_gradients()`", "quantized_gradients")
STREAMING = Contender("`controlled_streaming()`", "controlled_streaming")
ESTIMATED = Contender(
    "`controlled_streaming(exact_mean=False)`", "controlled_streaming", "--set exact_mean=false"
)
TWO_BITS = Contender(jobs.TWO_BITS, jobs.TWO_BITS)
DOSE = Contender(jobs.DOSE, jobs.DOSE)
OURS = QUANTIZED, STREAMING, ESTIMATED, TWO_BITS

REPEATED = {
    "gpt": FP32.with_lr("2.0002e-3"),
    "resnet-once": FP32.with_lr("1.0001e-2"),
    "vit-once": FP32.with_lr("1.0001e-4"),
}
"""For each task, the baseline with a learning rate that is higher by 0.01 %."""
TRIALS = {
    "gpt": (
        FP32,
        LONGER,
        FP32.with_lr("1e-3"),
        FP32.with_lr("4e-3"),
        powersgd(16),
        powersgd(16, start=12),
        powersgd(32),
        local_sgd(4, delay=3),
        local_sgd(8, delay=3),
        local_sgd(8, delay=3).with_lr("1.4e-3"),
        local_sgd(16, delay=1),
        diloco(8, delay=3, lr=0.7, momentum=0.5),
        diloco(16, delay=1, lr=0.7, momentum=0.5),
        diloco(16, delay=3, lr=0.7, momentum=0.75),
    ),
}
TUNED = {
    "gpt": (
        powersgd(16).longer(1.15),
        local_sgd(8, delay=3).longer(1.35),
        diloco(8, delay=3, lr=0.7, momentum=0.5).longer(1.45),
    ),
}
"""The best trial of each rival for link 10, with about the steps that it needs for fp32's loss."""
RATES = {"gpt": {10: 45, 2: 225}}
"""The rates in Mbit/s that come close to the links."""


def noise() -> Iterator[Job]:
    """The jobs that have to show that a task can tell methods apart, before ours run on it."""
    for (task, repeated), seed in product(REPEATED.items(), SEEDS):
        yield from (each.job(task, seed) for each in (FP32, repeated, RANK_ONE))


def trials() -> Iterator[Job]:
    """The settings of the baseline and of the rivals, on a seed of their own."""
    return (each.job(task, TUNING_SEED) for task, tried in TRIALS.items() for each in tried)


def step_trials() -> Iterator[Job]:
    """Short timed jobs of PowerSGD, whose step depends on its rank and on DDP's buckets."""
    for rank, flags in (16, ""), (32, ""), (16, " --buckets 1"):
        job = powersgd(rank).job("gpt", TUNING_SEED)
        yield replace(job, flags=job.flags + flags, mbit=RATES["gpt"][10], length=0.1)


def losses() -> Iterator[Job]:
    """For one seed, all contenders get the same weights and batches."""
    for (task, tuned), seed in product(TUNED.items(), SEEDS):
        yield from (each.job(task, seed) for each in (*OURS, *tuned, FP16))


def gradients() -> Iterator[Job]:
    """A few steps of ViT-B beside the reference implementation."""
    yield Job("vit-once", "torchrun", jobs.CHECKED, 0, flags="--stop-after 1", length=0.25)


def dose() -> Iterator[Job]:
    """ViT-B with both methods, and with four times the error of 4 bits."""
    return (each.job("vit-once", seed) for seed in SEEDS for each in (QUANTIZED, DOSE, STREAMING))
