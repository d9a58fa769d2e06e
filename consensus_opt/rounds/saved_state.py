"""Serializes the state of rounds to tensors and plain types, and loads it back (contract C8).

Saved state is used wherever it is still valid; what is left out gets a warning.
"""

import ast
import json
import re
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch

from consensus_opt.compression.parameters import AnyCompressor, restored
from consensus_opt.methods import Method
from consensus_opt.methods.descent import Descent
from consensus_opt.methods.drift import Drift
from consensus_opt.methods.link import Link
from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.migrations.state_dicts import Saved, fits_version_8, upgrade
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.outer_step import kind
from consensus_opt.rounds.state import Changes, Period, RoundState
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.worker.handshake import fingerprint
from consensus_opt.worker.keys import Keys
from consensus_opt.worker.saved_state import (
    METHOD,
    PEAK,
    PEAK_AFTER_RESET,
    common_part,
    warn_of_loss,
)

_STEERING = {name.replace("_", " "): name for name in SteeringState._fields}
"""The field of ``SteeringState`` for each saved key."""
_SUMS, _SKETCHES = ("gradients", "loss"), ("update", "sketch")


def to_dict(context: RoundContext, state: RoundState) -> Saved:
    """Return the state for a checkpoint.

    For a round in flight it holds the state from which that round began, so that a resumed run can
    repeat the round.
    """
    keys = Keys(context.inventory)
    launched = state.launched
    drift = state.drift
    writes = {"writes": json.dumps(found)} if (found := state.writes.saved()) else {}
    measured = {} if state.normalizes is None else {"normalizes": state.normalizes}
    buffers = {n: v for n, v in state.buffers.values().items() if launched or n != "snapshot"}
    common = common_part(context, state, keys)
    return {
        **common,
        "exchanges": state.exchanges,
        **_progress(state, keys),
        "travelling": launched
        and _progress(launched, keys) | _sums(launched) | {"arrived": launched.has_arrived},
        "history": {
            **common["history"],
            **_sums(state),
            **writes,
            **measured,
            "compressed": [
                list(each.copy("cpu").buffers) for each in (launched or state).compressors
            ],
            "compressed by": json.dumps(_compressed_by(context.method, state.workers)),
            "drift": {
                "rows": None if drift.rows is None else drift.rows.tolist(),
                "recent": list(drift.recent),
                "largest": drift.largest,
            },
            "kept": {name: keys.save(values) for name, values in buffers.items()},
            "outer": state.outer and state.outer | {"values": keys.save(state.outer["values"])},
        },
    }


def _progress(state: RoundState, keys: Keys) -> Saved:
    peak = {PEAK if state.has_averaged else PEAK_AFTER_RESET: state.peak_lr}
    control: Saved = dict(state.control)
    if state.steering != SteeringState():
        for key, value in zip(_STEERING, state.steering, strict=True):
            # A field with one of these values has not been measured yet.
            if value not in (None, Link(), Descent()):
                control[key] = json.dumps(value) if isinstance(value, tuple) else value
    return {
        "clock": state.clock,
        "period": list(state.period),
        "memory": control | (peak if state.has_averaged or state.peak_lr else {}),
        "moved": keys.save_positions(state.moved),
    }


def _steering(saved: Saved) -> SteeringState:
    """Read the fields that a saved state has; the others keep their defaults."""
    fields = {_STEERING[key]: value for key, value in saved.items()}
    for name, default in SteeringState._field_defaults.items():
        if isinstance(default, tuple) and name in fields:
            values = json.loads(fields[name])
            fields[name] = type(default)(*(tuple(v) if isinstance(v, list) else v for v in values))
    return SteeringState(**fields)


def _sums(state: RoundState) -> Saved:
    sketches = {name: getattr(state, name) for name in _SKETCHES}
    texts = {name: json.dumps(rows.tolist()) for name, rows in sketches.items() if rows is not None}
    return {name: getattr(state, name).tolist() for name in _SUMS} | texts


def without_checksums(saved: Saved) -> Saved:
    """Return a saved state without the checksums of the weights.

    After a load of that state, no weights are mistaken for a write of the script.
    """
    if "writes" not in saved["history"]:
        return saved
    writes = json.loads(saved["history"]["writes"])
    writes.pop("sums", None)
    return saved | {"history": saved["history"] | {"writes": json.dumps(writes)}}


def from_dict(context: RoundContext, saved: Saved) -> RoundState:
    """Return the state that was saved, for this method and these parameters."""
    saved = upgrade(saved)
    method = context.method
    keys = Keys(context.inventory)
    history = saved["history"]
    launched = saved["travelling"]
    rows = history["drift"]["rows"]
    control = dict((launched or saved)["memory"])
    steered = control.keys() & _STEERING.keys() if method.adds_differences else ()
    state = RoundState(
        buffers=_buffers(method, saved, keys),
        **{name: saved[name] for name in ("rounds", "exchanges", "workers", "worker")},
        **_read_progress(saved | history, keys),
        has_averaged=PEAK in control,
        peak_lr=control.pop(PEAK, control.pop(PEAK_AFTER_RESET, 0.0)),
        steering=_steering({key: control.pop(key) for key in steered}),
        normalizes=history.get("normalizes"),
        control=control,
        writes=Writes.loaded(json.loads(history.get("writes", "{}"))),
        drift=Drift(**history["drift"] | {"rows": rows and np.array(rows)}),
        outer=history["outer"] and _outer(method, history["outer"], keys),
        compressors=_compressors(method, saved),
    )
    if keys.unknown:
        warn_of_loss(
            f"the state of {len(keys.unknown)} parameters",
            "the optimizer has none of their name or position, and shape",
        )
    if not launched:
        return state
    start = replace(state, **_read_progress(launched, keys), has_arrived=launched["arrived"])
    return replace(state, launched=start)


def _read_progress(saved: Saved, keys: Keys) -> Changes:
    return {
        "clock": saved["clock"],
        "period": Period(*saved["period"]),
        "moved": keys.load_positions(saved["moved"]),
        **{n: saved.get(n) and torch.tensor(json.loads(saved[n]), device="cpu") for n in _SKETCHES},
        **{name: torch.tensor(saved[name], dtype=torch.float64, device="cpu") for name in _SUMS},
    }


def _buffers(method: Method, saved: Saved, keys: Keys) -> BufferStore:
    buffers = saved["history"]["kept"]
    wanted = method.keeps
    wanted += ["snapshot"] if saved["travelling"] and method.delay > 1 else []
    if unused := [name for name in buffers if name not in wanted]:
        warn_of_loss(f"the saved {' and '.join(unused)}", "this method keeps no such values")
    has_begun = saved["exchanges"] if METHOD in saved["history"] else saved["rounds"]
    if (missing := [name for name in wanted if name not in buffers]) and has_begun:
        warn_of_loss(f"the {' and '.join(missing)} of this method", "the loaded state has none")
    return BufferStore({name: keys.load(buffers[name]) for name in wanted if name in buffers})


def _outer(method: Method, saved: Saved, keys: Keys) -> Saved | None:
    """Return the outer optimizer's state, or None if its class or an option has changed."""
    now = _options(kind(method.outer.optimizer([torch.zeros(1)])) if method.outer else "None")
    before = _options(saved["kind"])
    if differ := [name for name in now if before.get(name, now[name]) != now[name]]:
        changes = ", ".join(f"{name} was {before[name]} and is {now[name]}" for name in differ)
        warn_of_loss("the state of the outer optimizer", changes)
        return None
    return saved | {"values": keys.load(saved["values"])}


def _options(text: str) -> dict[str, object]:
    """Parse the description of an outer optimizer into its class and its options.

    Only options that are plain values and affect the result are returned.
    """
    found: dict[str, object] = {"its class": text.partition(" ")[0]}
    for name, value in re.findall(r"'(\w+)': (.*?)(?=, '\w+': |}$)", text):
        if name not in ("foreach", "fused", "capturable", "differentiable"):
            with suppress(ValueError, SyntaxError):
                found[name] = ast.literal_eval(value.replace("[", "(").replace("]", ")"))
    return found


def _compressed_by(method: Method, workers: int | None) -> Saved:
    """Return what error feedback depends on: the compression, and in gossip the weights."""
    parts = {"parts": method.cycle} if method.adds_differences else {}
    if method.compresses_over is None or workers is None:
        return {"compress": method.compress, "mixing": method.topology is not None, **parts}
    try:
        mixing = method.compresses_over.mixing(workers)
    except ValueError:  # the graph is for another number of workers
        return {}
    rows = [[f"{j} {w:.6f}" for j, w in mixing.receives(m)] for m in range(workers)]
    return {"compress": method.compress, "mixing": fingerprint(json.dumps(rows)), **parts}


def _compressors(method: Method, saved: Saved) -> list[AnyCompressor]:
    buffers = saved["history"]["compressed"]
    by = json.loads(saved["history"]["compressed by"])
    if not any(buffers):
        return []
    fits = by == _compressed_by(method, saved["workers"]) or fits_version_8(by, method)
    if not fits:
        warn_of_loss("the error-feedback state", "compress= or the topology has changed")
    return [restored(by["compress"], each) for each in buffers if fits]
