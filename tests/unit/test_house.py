"""The rooms of the package: few, and each uses only those below it (docs/design.md)."""

from __future__ import annotations

import ast
from pathlib import Path

import consensus_opt

ROOMS = (
    "cli",
    "simulation",
    "checkpoint",
    "sharpness",
    "optimizer",
    "rounds",
    "methods",
    "transports",
    "topology",
    "errors",
    "deprecation",
)
"""From the top down."""
HOUSE = Path(consensus_opt.__file__).parent


def test_there_are_only_these_rooms_beside_the_adapters() -> None:
    found = {path.stem for path in HOUSE.iterdir() if path.suffix == ".py" or path.is_dir()}
    assert found - {"__init__", "__main__", "__pycache__", "integrations"} == set(ROOMS)


def test_each_room_uses_only_those_below_it() -> None:
    """The one exception finds rounds and a transport for the user, when the optimizer is made."""
    upward = []
    for path in HOUSE.rglob("*.py"):
        room = path.relative_to(HOUSE).parts[0].removesuffix(".py")
        if room not in ROOMS[1:]:  # the command may use all, and the adapters too
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(
                "consensus_opt."
            ):
                used = node.module.split(".")[1]
                below = used in ROOMS and ROOMS.index(used) >= ROOMS.index(room)
                upward += [] if below else [(path.relative_to(HOUSE).as_posix(), node.module)]
    assert upward == 2 * [("optimizer/consensus_optimizer.py", "consensus_opt.integrations")]
