"""``consensus-opt run``, and the communication hook that it gives to DDP."""

import sys
from pathlib import Path

_ENTRY = f"""import sys
sys.path[0] = {str(Path(__file__).parents[2])!r}
from consensus_opt_command import main
sys.exit(main())"""
RUN = [sys.executable, "-c", _ENTRY, "run"]
"""What the installed command does, with this checkout."""
