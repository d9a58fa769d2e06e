"""The jobs that compare our methods with tuned rivals, on tasks that see each sample once."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import TASKS, Job

SEEDS = (0, 1, 2)
TUNING_SEED = 9


@dataclass(frozen=True)
class Contender:
    """A method with its settings. The fields after the title are those of a `Job`."""

    title: str
    method: str
    flags: str = ""
    length: float = 1
    prefix: str = ""

    def job(self, task: str, seed: int) -> Job:
        """Return the job that gives its loss, which does not depend on the link.

        An all-reduce and PowerSGD compute the same from a batch on any number of nodes.
        """
        if self.method in jobs.BASELINES:
            task = jobs.on_two_nodes(task)
        nodes = TASKS[task].nodes
        job = Job(task, "torchrun", self.method, seed, nodes, flags=self.flags, length=self.length)
        return replace(job, prefix=self.prefix)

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
RANK_ONE = powersgd(1, bf16=False)
"""A task can tell methods apart if this ends at least three standard errors behind fp32."""
QUANTIZED = Contender("`quantized_gradients()`", "quantized_gradients")
STREAMING = Contender("`controlled_streaming()`", "controlled_streaming")
ESTIMATED = Contender(
    "`controlled_streaming(exact_mean=False)`", "controlled_streaming", "--set exact_mean=false"
)
"""It trains as `STREAMING` does, so the loss of either stands for both."""
NEVER_BLOCKING = Contender(
    "the same with `max_exchanges=0`", ESTIMATED.method, f"{ESTIMATED.flags} --set max_exchanges=0"
)
_TOLERANT = Contender(
    "the same with `tolerance=3`", ESTIMATED.method, f"{ESTIMATED.flags} --set tolerance=3"
)
TWO_BITS = Contender("`quantized_gradients(bits=2)`", "quantized_gradients", "--set bits=2")
DOSE = Contender(jobs.DOSE, jobs.DOSE)
OURS = QUANTIZED, TWO_BITS, STREAMING, ESTIMATED, NEVER_BLOCKING

REPEATED = {
    "gpt": FP32.with_lr("2.0002e-3"),
    "resnet": FP32.with_lr("1.0001e-2"),
    "vit": FP32.with_lr("1.0001e-4"),
}
"""For each task, the baseline with a learning rate that is higher by 0.01 %."""
STRETCHED = {"gpt": 1.5, "resnet": 0.5, "vit": 0.5}
"""For each task, the length of the baseline that shows how the loss falls with the steps."""
_FINE_TUNING_TRIALS = (
    FP32,
    powersgd(4),
    powersgd(16),
    local_sgd(4, delay=3),
    local_sgd(8, delay=3),
    diloco(4, delay=3, lr=0.8, momentum=0.25),
    diloco(8, delay=3, lr=0.8, momentum=0.25),
)
TRIALS = {
    "gpt": (
        FP32,
        FP32.longer(1.5),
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
        NEVER_BLOCKING,
        _TOLERANT,
    ),
    "resnet": tuple(each.longer(0.5) for each in _FINE_TUNING_TRIALS),
    "vit": tuple(each.longer(0.5) for each in (*_FINE_TUNING_TRIALS, powersgd(32))),
}
"""The first trial of a task is the baseline of the others. The GPT's last two tune streaming."""
TUNED = {
    "gpt": (
        powersgd(16).longer(1.15),
        local_sgd(8, delay=3).longer(1.35),
        diloco(8, delay=3, lr=0.7, momentum=0.5).longer(1.45),
    ),
    "resnet": (powersgd(16), local_sgd(8, delay=3).longer(1.1)),
    "vit": (powersgd(32), local_sgd(4, delay=3).longer(1.4)),
}
"""The best trial of each rival for link 10, with about the steps that it needs for fp32's loss.

DiLoCo's steps cost as much as local SGD's, so the images have only the latter. Its trials were
better, except on ViT-B, where both were behind PowerSGD's.
"""
_FURTHER = {"gpt": (FP16,), "resnet": (), "vit": (DOSE,)}


def compared(task: str) -> list[Contender]:
    """Return the contenders whose losses are compared with the baseline's."""
    return [RANK_ONE, *TUNED[task], QUANTIZED, TWO_BITS, STREAMING, NEVER_BLOCKING, *_FURTHER[task]]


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
        yield replace(job, flags=job.flags + flags, mbit=45, length=0.1)


def losses() -> Iterator[Job]:
    """For one seed, all contenders get the same weights and batches."""
    for seed, task in product(SEEDS, TUNED):
        yield from (each.job(task, seed) for each in compared(task))


def gradients() -> Iterator[Job]:
    """A few steps of ViT-B beside the reference implementation."""
    yield Job("vit", "torchrun", jobs.CHECKED, 0, flags="--stop-after 1", length=0.25)


def dose() -> Iterator[Job]:
    """ViT-B with 4 bits, and with four times their error."""
    return (each.job("vit", seed) for seed in SEEDS for each in (QUANTIZED, DOSE))
