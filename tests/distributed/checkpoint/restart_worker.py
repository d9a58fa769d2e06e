"""examples/imagenet.py under torchrun; in the first attempt, rank 1 is killed after an epoch."""

import os
import signal
import sys
import threading
import time

from benchmarks.gpu import example
from consensus_opt import checkpoint


def die_after_a_checkpoint(folder: str) -> None:
    while not checkpoint.latest(folder):
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        folder = sys.argv[sys.argv.index("--checkpoints") + 1]
        threading.Thread(target=die_after_a_checkpoint, args=(folder,), daemon=True).start()
    example.run(sys.argv[1:])
