"""Runs `consensus-opt verify` on one node, also if it has fewer GPUs than ranks."""

import re
import sys
from typing import Any

import torch

from benchmarks.common import launchers
from benchmarks.train.launch import choose_gpu
from consensus_opt import cli


def run(engine: str, kind: str, device: str, ranks: int, timeout: float) -> dict[str, Any]:
    """Start it under a launcher, and return its table; an empty `engine` stands for all."""
    arguments = [f"--engine={engine}"] if engine else []
    environment = {"CUDA_VISIBLE_DEVICES": ""} if device == "cpu" else {}
    ended = launchers.run(kind, ranks, __name__, arguments, timeout, environment)
    found = {"rows": re.findall("(?:Versions on|passed |failed |not run ) .+", ended.output)}
    return found | {"failed": ended.output[-3000:]} if ended.status else found


if __name__ == "__main__":
    if torch.cuda.is_available():
        choose_gpu()
    sys.exit(cli.main(["verify", *sys.argv[1:]]))
