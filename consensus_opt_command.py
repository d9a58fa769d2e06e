"""The entry point of ``consensus-opt``, outside of the package because that imports torch.

``run`` must not load torch: under ``OMP_PROC_BIND`` that binds the process to one core, and the
command that replaces the process would inherit this.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from runpy import run_path

import click


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; return the exit status."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["run"]:
        source = Path(__file__).parent / "consensus_opt" / "prefix" / "command.py"
        run = run_path(str(source))["run"]
        with suppress(click.UsageError):  # cli.main() below parses the words again, and reports it
            return int(run.main(words[1:], "consensus-opt run", standalone_mode=False))
    from consensus_opt import cli

    return cli.main(words)
