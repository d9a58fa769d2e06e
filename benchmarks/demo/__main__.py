"""The command of `make run`."""

import sys

from benchmarks.network import loopback

# Entering the network starts this program anew, so torch is imported only after that.
obstacle = loopback.enter([sys.executable, "-m", "benchmarks.demo", *sys.argv[1:]])

from benchmarks.demo.comparison import main  # noqa: E402

main(sys.argv[1:], obstacle)
