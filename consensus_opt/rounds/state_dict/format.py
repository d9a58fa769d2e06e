"""The state as tensors and plain types, and back (contract C8).

Saved memory is used wherever it still has a meaning; what is left out gets a warning.
"""

from __future__ import annotations

import ast
import json
import re
import warnings
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from consensus_opt.methods import Method
from consensus_opt.methods.drift import Drift
from consensus_opt.rounds.buffers import Kept
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions.outer_step import kind
from consensus_opt.rounds.handshake import fingerprint
from consensus_opt.rounds.state import Changes, Period, State
from consensus_opt.rounds.state_dict.keys import Places
from consensus_opt.rounds.state_dict.upgrades import VERSION, Saved, upgrade
from consensus_opt.transports.compression import Compression

_PEAK, _PEAK_AFTER_RESET = "peak lr", "peak lr after a reset"
_SUMS = ("gradients", "loss")


def to_dict(context: Context, state: State) -> Saved:
    """Return the state for a checkpoint. Of a round in flight it has the start, not the result."""
    places, launched, drift = Places(context.inventory), state.launched, state.drift
    kept = {n: v for n, v in state.kept.values().items() if launched or n != "snapshot"}
    return {
        "version": VERSION,
        **{name: getattr(state, name) for name in ("rounds", "exchanges", "workers", "worker")},
        **_progress(state, places),
        "travelling": launched
        and _progress(launched, places) | _sums(launched) | {"arrived": launched.has_arrived},
        "history": {
            **_sums(state),
            "compressed": [each.copy("cpu").kept for each in (launched or state).compressions],
            "compressed by": json.dumps(_compressed_by(context.method, state.workers)),
            "drift": {
                "rows": None if drift.rows is None else drift.rows.tolist(),
                "recent": list(drift.recent),
                "largest": drift.largest,
            },
            "kept": {name: places.save(values) for name, values in kept.items()},
            "outer": state.outer and state.outer | {"values": places.save(state.outer["values"])},
        },
    }


def _progress(state: State, places: Places) -> Saved:
    peak = {_PEAK if state.has_common_past else _PEAK_AFTER_RESET: state.peak_lr}
    return {
        "clock": state.clock,
        "period": list(state.period),
        "memory": {**state.memory, **(peak if state.has_common_past or state.peak_lr else {})},
        "moved": places.save_positions(state.moved),
    }


def _sums(state: State) -> Saved:
    return {name: getattr(state, name).tolist() for name in _SUMS}


def without_tensors(saved: Saved) -> Saved:
    """Return a saved state as JSON can hold it."""
    drift = saved["history"]["drift"] | {"rows": None}
    empty: Saved = {"kept": {}, "outer": None, "compressed": [], "drift": drift}
    return saved | {"history": saved["history"] | empty}


def from_dict(context: Context, saved: Saved) -> State:
    """Return the state that was saved, for this method and these parameters."""
    saved, method, places = upgrade(saved), context.method, Places(context.inventory)
    history, launched = saved["history"], saved["travelling"]
    memory, rows = dict((launched or saved)["memory"]), history["drift"]["rows"]
    state = State(
        _kept(method, saved, places),
        **{name: saved[name] for name in ("rounds", "exchanges", "workers", "worker")},
        **_read_progress(saved | history, places),
        has_common_past=_PEAK in memory,
        peak_lr=memory.pop(_PEAK, memory.pop(_PEAK_AFTER_RESET, 0.0)),
        memory=memory,
        drift=Drift(**history["drift"] | {"rows": rows and np.array(rows)}),
        outer=history["outer"] and _outer(method, history["outer"], places),
        compressions=_compressions(method, saved),
    )
    if places.unknown:
        warn_of_loss(
            f"the memory of {len(places.unknown)} parameters",
            "the optimizer has none of their name or position, and shape",
        )
    if not launched:
        return state
    start = state._replace(**_read_progress(launched, places), has_arrived=launched["arrived"])
    return state._replace(launched=start)


def warn_of_loss(what: str, why: str) -> None:
    """Say that a part of the method's memory is not used."""
    warnings.warn(f"training goes on without {what}: {why}", stacklevel=2)


def _read_progress(saved: Saved, places: Places) -> Changes:
    return {
        "clock": saved["clock"],
        "period": Period(*saved["period"]),
        "moved": places.load_positions(saved["moved"]),
        **{name: torch.tensor(saved[name], dtype=torch.float64, device="cpu") for name in _SUMS},
    }


def _kept(method: Method, saved: Saved, places: Places) -> Kept:
    kept, wanted = saved["history"]["kept"], method.keeps
    wanted += ["snapshot"] if saved["travelling"] and method.delay > 1 else []
    if unused := [name for name in kept if name not in wanted]:
        warn_of_loss(f"the saved {' and '.join(unused)}", "this method keeps no such values")
    if (missing := [name for name in wanted if name not in kept]) and saved["rounds"]:
        warn_of_loss(f"the {' and '.join(missing)} of this method", "the loaded state has none")
    return Kept({name: places.load(kept[name]) for name in wanted if name in kept})


def _outer(method: Method, saved: Saved, places: Places) -> Saved | None:
    """Return the outer optimizer's state, unless its class or an option that both know differs."""
    now = _options(kind(method.outer.optimizer([torch.zeros(1)])) if method.outer else "None")
    before = _options(saved["kind"])
    if differ := [name for name in now if before.get(name, now[name]) != now[name]]:
        changes = ", ".join(f"{name} was {before[name]} and is {now[name]}" for name in differ)
        warn_of_loss("the state of the outer optimizer", changes)
        return None
    return saved | {"values": places.load(saved["values"])}


def _options(text: str) -> dict[str, Any]:
    """Read the class, and the options that are plain values and change the result."""
    found = {"its class": text.partition(" ")[0]}
    for name, value in re.findall(r"'(\w+)': (.*?)(?=, '\w+': |}$)", text):
        if name not in ("foreach", "fused", "capturable", "differentiable"):
            with suppress(ValueError, SyntaxError):
                found[name] = ast.literal_eval(value.replace("[", "(").replace("]", ")"))
    return found


def _compressed_by(method: Method, workers: int | None) -> Saved:
    """Return what references depend on: the kind of message, and in gossip the mixing weights."""
    if method.compresses_over is None or workers is None:
        parts = {"parts": method.parts.number} if method.parts else {}
        return {"compress": method.compress, "mixing": hasattr(method.average, "topology"), **parts}
    try:
        mixing = method.compresses_over.mixing(workers)
    except ValueError:  # the graph is for another number of workers
        return {}
    rows = [[f"{j} {w:.6f}" for j, w in mixing.receives(m)] for m in range(workers)]
    return {"compress": method.compress, "mixing": fingerprint(json.dumps(rows))}


def _compressions(method: Method, saved: Saved) -> list[Compression]:
    kept, by = saved["history"]["compressed"], json.loads(saved["history"]["compressed by"])
    if not any(kept):
        return []
    if "text" in by:  # version 8 has the average's repr: compare the fields that it names
        fields = partial(re.findall, r"\w+=[\w.']+|[\d.]+")
        now, is_gossip = iter(fields(repr(method.average))), hasattr(method.average, "topology")
        fits = by["compress"] == method.compress and is_gossip == ("topology=" in by["text"])
        fits = fits and method.parts is None
        fits = fits and (not is_gossip or all(field in now for field in fields(by["text"])))
    else:
        fits = by == _compressed_by(method, saved["workers"])
    if not fits:
        warn_of_loss("the references of compression", "compress= or the graph is another one")
    return [Compression(by["compress"], each).copy() for each in kept if fits]
