"""Finds the classes and functions that stored pickles name at paths which no longer exist.

Users call ``torch.load`` themselves. It imports ``consensus_opt`` before any module in it, and that
calls :func:`install`. A class that users may have pickled gets a row here when it moves.
"""

import pkgutil
import sys
from functools import partial
from types import ModuleType
from typing import Any

_DDP_HOOK = "backends.ddp_hook:run"
_BUCKET_HOOK = "gradient_sync.ddp:BucketHook"
_DROPPED = "migrations.pickles:Dropped"
_HOROVOD_ENGINE = {"HorovodEngine": "engines.horovod.engine:HorovodEngine"}
_TELEMETRY = {
    name: f"worker.log.telemetry:{name}" for name in ("JsonLines", "RoundRecord", "TensorBoard")
}
MOVED = {
    # Up to 0.2.0.
    "integrations.horovod_engine": _HOROVOD_ENGINE,
    "methods.recipes": {"Method": "methods.method:Method"},
    "optimizer.batch_norm": {"Recompute": "optimizer.mean_model.batch_norm:Recompute"},
    "optimizer.sharpness": {"Sharpness": "sharpness:Sharpness"},
    "rounds.telemetry": _TELEMETRY,
    # A DistributedDataParallel of 0.4.0 to 0.6.0 names its communication hook.
    "backends.ddp": {"_average_in_worker": _DDP_HOOK},
    "backends.quantized": {"_average": _DDP_HOOK, "_Hook": _BUCKET_HOOK},
    "quantized._ddp": {"_average": _DDP_HOOK, "_Hook": _BUCKET_HOOK},
    # Up to 0.7.0.
    "integrations.horovod._engine": _HOROVOD_ENGINE,
    "methods._auto": {"Auto": "methods.auto:Auto", "Decision": _DROPPED},
    "quantized": {},
    "quantized._hook": {
        name: f"gradient_sync.hook:{name}" for name in ("QuantizedState", "quantized_hook")
    },
    # Up to 0.8.0.
    "integrations.horovod.engine": _HOROVOD_ENGINE,
    "methods.auto": {"Decision": _DROPPED},
    "rounds.monitoring.telemetry": _TELEMETRY,
}
"""For each old module below ``consensus_opt``, where its names are today."""
_OLD_MODULES = {f"consensus_opt.{module}": names for module, names in MOVED.items()}


class Dropped:
    """Stands for an object that the upgrade of its owner leaves out."""


def upgrade_optimizer(state: dict[str, Any]) -> dict[str, Any]:
    """Return the state of a pickled ``ConsensusOptimizer`` with the entries that it has today."""
    _, shards = state["workers"]
    timeout, replica_size, broadcast = state["settings"]
    added = {"agreed": None, "has private": shards == 1, "first method": None}
    return added | state | {"settings": (timeout, replica_size, int(broadcast or 0))}


def upgrade_method(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a pickled ``Method``.

    Up to 0.7.0 its timing implied ``round_trip``. Up to 0.8.0 ``auto()`` had the fields of the
    method that it had chosen.
    """
    if fields.get("auto") is not None and fields["gradient_bits"] != 4:
        return {"gradient_bits": 4} | {name: fields[name] for name in ("auto", "check_identical")}
    control, timing = (type(fields.get(name)).__name__ for name in ("control", "timing"))
    is_long = (control, timing) == ("Steering", "PostLocal")
    return {"round_trip": fields["timing"].period if is_long else 1} | fields


def upgrade_auto(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a pickled ``Auto``, which up to 0.8.0 had its latest decision."""
    return {name: value for name, value in fields.items() if name != "decision"}


def _find(module: str, name: str) -> object:
    if name not in _OLD_MODULES[module]:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return pkgutil.resolve_name(f"consensus_opt.{_OLD_MODULES[module][name]}")


def install() -> None:
    """Serve the old paths. Call it after the package has imported those that still exist."""
    for name in _OLD_MODULES:
        module = sys.modules.setdefault(name, ModuleType(name))
        vars(module)["__getattr__"] = partial(_find, name)
