"""What each rank runs in the tests of DeepSpeed: named checks, and a report of their results.

deepspeed --num_accelerators 4 --module tests.engines.deepspeed.worker FOLDER CHECK [CHECK ...]
"""

import sys

from tests.engines.deepspeed import (
    arguments,
    checkpoints,
    damage,
    files,
    loads,
    overlap,
    quantized,
    scripts,
    shards,
    training,
)
from tests.engines.deepspeed.rank import run

if __name__ == "__main__":
    modules = [arguments, checkpoints, damage, files, loads]
    modules += [overlap, quantized, scripts, shards, training]
    run({name: check for each in modules for name, check in each.CHECKS.items()}, *sys.argv[1:])
