"""The command of `make run`. Its ranks are spawned, and cannot import a package's `__main__`."""

import sys

from benchmarks.demo.comparison import main

main(sys.argv[1:])
