"""Jobs with DeepSpeed: checks of worker.py, and what ranks report."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from tests.support.launchers import launch_loosely
from tests.support.thoroughness import crossed, paired, time_limit

RESUMED = ["0-fp32", "0-bf16", "1-bf16", "2-fp16", "3-fp32", "3-bf16"]
SHARDED_METHODS = paired(
    ["momentum_too", "by_gradients", "control", "dppf", "mix_first"], [3, 1, 0], whole=2
)
"""A method and a stage. The first two methods read state that each stage keeps in its own way."""
STREAMED = [
    *((0, "fp32", 2), (0, "bf16", 1), (1, "bf16", 2), (2, "fp32", 1), (3, "bf16", 2)),
    *((1, "fp32", 1, True), (2, "bf16", 2, True), (3, "bf16", 2, True)),
]
"""Stage, dtype, replica size, and whether the optimizer is offloaded."""
SCRIPTS = {
    "usual": crossed(range(4), [1, 2]),
    "unusual": crossed(range(4), [2, 1]),
    "with_experts": [(stage, "auto") for stage in range(3)],
}
"""The stages and replica sizes of each script in scripts.py."""
OFFLOAD = {"zero": {"offload_optimizer": {"device": "cpu"}}, "zero_force_ds_cpu_optimizer": False}
"""With torch's optimizers: DeepSpeed's own for the CPU takes minutes to compile."""
Reports = list[dict[str, Any]]


def launch(folder: Path, n: int, checks: list[str], launcher: str = "torchrun") -> Reports:
    """DeepSpeed's own launcher imports DeepSpeed twice, so only one job uses it."""
    if not checks:
        return []
    arguments = [str(folder), *checks]
    env = {"TORCHDYNAMO_DISABLE": "1"}  # ZeRO would import torch's compiler, for Muon alone
    env["DEEPSPEED_TIMEOUT"] = "7"  # minutes
    job = launch_loosely(
        launcher, n, "tests.engines.deepspeed.worker", arguments, time_limit(780), env
    )
    silent = [rank for rank, report in enumerate(job.reports) if report is None]
    assert not silent, f"ranks {silent} reported nothing:\n{job.output[-4000:]}"
    failures = [report["failed"] for report in job.reports if "failed" in report]
    if checks[-1] == "killed_while_saving":
        expected = job.status != 0 and "failed" not in job.reports[1]
    else:
        expected = job.status == 0
    assert expected, "\n".join([*failures, job.output[-4000:]])
    return job.reports


def rows(reports: Reports, *keys: Any) -> Tensor:
    """What each rank reported under these keys, one row a rank."""
    found = []
    for value in reports:
        for key in keys:
            value = value[key]
        found.append(torch.tensor(value))
    return torch.stack(found)
