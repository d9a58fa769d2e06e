"""Saved states of earlier releases are upgraded, one version at a time (contract C8).

A new version adds one function to the table. It adds no key that a new optimizer's state dict would
have: ``torch.distributed.checkpoint`` refuses a checkpoint that lacks a key of what it loads into.
"""

import json
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from consensus_opt.methods import Method

type Saved = dict[str, Any]


def _from_8(saved: Saved) -> Saved:
    """Version 9 names parameters, and saves what a round in flight was launched with."""
    history = saved["history"]
    moved = list(map(str, saved["moved"]))
    by = json.loads(history["compressed by"])
    by = {"compress": None if by["compress"] == "None" else by["compress"], "text": by["average"]}
    launched = saved["travelling"] and {"period": saved["period"], "moved": moved}
    return saved | {
        "moved": moved,
        "travelling": launched and saved["travelling"] | launched,
        "history": history | {"compressed by": json.dumps(by)},
    }


def fits_version_8(by: Saved, method: Method) -> bool:
    """Tell whether error feedback of version 8, which has the average's repr, suits a method."""
    if "text" not in by or by["compress"] != method.compress or method.adds_differences:
        return False
    if method.topology is None:
        return "topology=" not in by["text"]
    before, now = (re.findall(r"\w+=[\w.']+|[\d.]+", t) for t in (by["text"], repr(method.average)))
    remaining = iter(now)  # the fields that the text names have to come in the same order
    return "topology=" in by["text"] and all(field in remaining for field in before)


def _from_9(saved: Saved) -> Saved:
    """Version 10 tells whether error feedback holds the result of the round in flight."""
    return saved | {"travelling": saved["travelling"] and saved["travelling"] | {"arrived": False}}


def _from_14(saved: Saved) -> Saved:
    """In version 15 a blocking step gives all parts the same bits, and is never damped."""
    memory = dict(saved["memory"])
    if "allocation" in memory:
        _, credit, mean = json.loads(memory.pop("allocation"))
        del memory["is damped"]
        if credit:  # with SGD, the level counted quarters of a bit
            memory["level"] = 1 + memory["level"] / 4
        memory["bits"] = max(1, int(mean))
    launched = saved.get("travelling")
    return saved | {"memory": memory} | ({"travelling": _from_14(launched)} if launched else {})


UPGRADES: dict[int, Callable[[Saved], Saved]] = {
    8: _from_8,
    9: _from_9,
    10: dict,  # 11 may hold the state of one-bit messages, and the sketch of the last update
    11: dict,  # 12 may hold the checksums by which a streamed method finds writes, and their count
    12: dict,  # 13 may hold what control has measured of the optimizer, and the bits of each part
    13: dict,  # 14 may hold the residuals of quantized gradients
    14: _from_14,
    15: dict,  # 16 may name the method
    16: dict,  # 17 may hold sketches of gradients, and names no module (see descriptions.py)
    17: dict,  # 18 may hold the residuals of low-rank gradients, and name their settings
}
"""From each version to the next."""
VERSION = max(UPGRADES) + 1


def completed(saved: Saved, carried: Saved | None) -> Saved:
    """Add what an earlier folder of ``torch.distributed.checkpoint`` lacks: it omits ``{}``."""
    empty: Saved = {"kept": {}, "outer": None, "compressed": []}
    rest = carried or {"travelling": None, "memory": {}}
    return rest | saved | {"history": empty | saved["history"]}


def upgrade(saved: Saved) -> Saved:
    """Return a saved state in today's version; raise ``ValueError`` if no upgrade leads there."""
    if saved["version"] not in (*UPGRADES, VERSION):
        raise ValueError(
            f"the checkpoint has consensus state of version {saved['version']}, and this release "
            f"reads version {VERSION}; install the release that wrote it (versions from "
            f"{min(UPGRADES)} on are upgraded)"
        )
    for version in range(saved["version"], VERSION):
        saved = UPGRADES[version](saved)
    return saved
