"""``python -m consensus_opt``: the command, in the form that every launcher can start."""

import sys

from consensus_opt.cli import main

if __name__ == "__main__":
    sys.exit(main())
