"""Names and module paths of earlier releases keep working, with a ``DeprecationWarning``.

A module that has moved gets a row in :data:`MOVED`. If a name moves, its old module ends with
``__getattr__ = moved(__name__, old="new.module.name")``. Both serve imports, pickles and the method
names of DeepSpeed configurations. A replaced argument stays in the signature, from which
DeepSpeed's keys are read, and its function calls :func:`warn_replaced`.
"""

from __future__ import annotations

import pkgutil
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_PREFIX = "consensus_opt."

MOVED = {
    "backends.gradient_buckets": "backends.gradients.buckets",
    "backends.horovod_store": "backends.stores",
    "cli._prices": "_auto.prices",
    "cli.estimates": "_auto.estimates",
    "cli.interfaces": "cli.meeting",
    "integrations.deepspeed_block": "integrations.autopatch.block",
    "integrations.deepspeed_checkpoints": "integrations.deepspeed._checkpoints",
    "integrations.deepspeed_config": "integrations.deepspeed._config",
    "integrations.deepspeed_engine": "integrations.deepspeed._engine",
    "integrations.deepspeed_export": "integrations.deepspeed._checkpoints",
    "integrations.deepspeed_gathered": "integrations.deepspeed._patches",
    "integrations.deepspeed_hook": "integrations.autopatch.deepspeed",
    "integrations.deepspeed_layout": "integrations.deepspeed._checkpoints.layout",
    "integrations.deepspeed_links": "integrations.deepspeed._checkpoints.legacy_links",
    "integrations.deepspeed_loads": "integrations.deepspeed._weight_changes",
    "integrations.deepspeed_optimizer": "integrations.deepspeed._optimizer",
    "integrations.deepspeed_replica": "integrations.deepspeed._replica",
    "integrations.deepspeed_surface": "integrations.deepspeed._patches",
    "integrations.deepspeed_writes": "integrations.deepspeed._weight_changes",
    "integrations.elastic": "elastic",
    "integrations.elastic.handover": "elastic.handover",
    "integrations.elastic.job": "elastic.job",
    "integrations.elastic.machine": "elastic.node",
    "integrations.elastic.membership": "elastic.membership",
    "integrations.elastic.roster": "elastic.roster",
    "integrations.elastic.rounds": "elastic.workers",
    "integrations.elastic.store": "elastic.store",
    "integrations.elastic.transport": "elastic.transport",
    "integrations.elastic.waiter": "elastic.waiter",
    "integrations.engine_transport": "backends.base",
    "integrations.failure_detection": "backends.failure_detection",
    "integrations.horovod_engine": "integrations.horovod._engine",
    "integrations.horovod_join": "backends.horovod_join",
    "integrations.horovod_state": "integrations.horovod._state",
    "integrations.huggingface_hook": "integrations.autopatch.huggingface",
    "integrations.import_hooks": "patching",
    "integrations.mpi_exit": "backends.mpi.exit",
    "integrations.mpi_process": "backends.mpi.runtime",
    "integrations.process_groups": "backends.process_groups",
    "optimizer.batch_norm": "optimizer.mean_model.batch_norm",
    "optimizer.buffers": "optimizer.mean_model.buffers",
    "methods.allocation": "methods.default_rule",
    "optimizer.join": "optimizer.collectives",
    "optimizer.modes": "optimizer.mean_model.modes",
    "optimizer.snapshot": "optimizer.mean_model.snapshot",
    "optimizer.writes": "optimizer.mean_model.writes",
    "rounds.ahead": "rounds.streaming.ahead",
    "rounds.background": "rounds.write_back",
    "rounds.callers": "patching",
    "rounds.diagnostics": "rounds.monitoring.diagnostics",
    "rounds.extensions.feedback": "rounds.streaming.feedback",
    "rounds.inventory": "rounds.parameters",
    "rounds.kept": "rounds.buffers",
    "rounds.measured": "rounds.statistics",
    "rounds.meter": "rounds.streaming.meter",
    "rounds.monitoring.prices": "_auto.prices",
    "rounds.monitoring.waits": "_auto.prices",
    "rounds.pace": "rounds.step_timer",
    "rounds.places": "rounds.state_dict.keys",
    "rounds.resets": "rounds.keeper",
    "rounds.saved": "rounds.state_dict.format",
    "rounds.streaming.energies": "rounds.streaming.meter",
    "rounds.strays": "rounds.monitoring.unaveraged",
    "rounds.telemetry": "rounds.monitoring.telemetry",
    "rounds.transfer": "rounds.flight",
    "rounds.upgrades": "migrations.state_dicts",
    "rounds.state_dict.upgrades": "migrations.state_dicts",
    "rounds.worker": "rounds.rounds",
    "backends.quantized": "quantized._ddp",
    "integrations.gradient_buckets": "quantized._buckets",
    "optimizer.identical": "quantized._identical",
    "rounds.agree": "rounds._agreement.agree",
    "rounds.alignment": "rounds._agreement.alignment",
    "rounds.check": "rounds._agreement.check",
    "rounds.gradient_steps": "quantized._steps",
    "rounds.handshake": "rounds._agreement.handshake",
    "transports.quantized": "quantized",
    "transports.quantized.codec": "quantized._codec",
    "transports.quantized.exchange": "quantized._exchange",
    "transports.quantized.fused": "quantized._fused",
    "transports.quantized.layout": "quantized._layout",
    "transports.quantized.residuals": "quantized._residuals",
    "transports.quantized.self_check": "quantized._self_check",
    "transports.quantized.stages": "quantized._stages",
    "integrations.autopatch._switch": "_prefix.patches",
    "integrations.autopatch._switch_checkpoints": "_prefix.distributed_checkpoint",
    "integrations.autopatch._switch_ddp": "_prefix.ddp",
    "integrations.autopatch._switch_ddp_steps": "_prefix.ddp_optimizer",
    "integrations.autopatch._switch_deepspeed": "_prefix.deepspeed",
    "integrations.autopatch._switch_deepspeed_memory": "_prefix.deepspeed_memory",
    "integrations.autopatch._switch_deepspeed_plain": "_prefix.deepspeed_to_plain",
    "integrations.autopatch._switch_env_file": "_prefix.deepspeed_env_file",
    "integrations.autopatch._switch_fsdp": "_prefix.fsdp",
    "integrations.autopatch._switch_fsdp_steps": "_prefix.fsdp_optimizer",
    "integrations.autopatch._switch_horovod": "_prefix.horovod",
    "integrations.autopatch._switch_job": "_prefix.job",
    "integrations.autopatch._switch_models": "_prefix.models",
    "integrations.autopatch._switch_notices": "_prefix.notices",
    "integrations.autopatch._switch_options": "_prefix.options",
    "integrations.autopatch._switch_step": "_prefix.hidden_optimizer",
    "integrations.autopatch._switch_training": "_prefix.last_step",
    "integrations.deepspeed._averagers": "integrations.deepspeed._route",
    "integrations.deepspeed._conversion": "integrations.deepspeed._checkpoints.conversion",
    "integrations.deepspeed._identical_files": (
        "integrations.deepspeed._checkpoints.identical_files"
    ),
    "integrations.deepspeed._layout": "integrations.deepspeed._checkpoints.layout",
    "integrations.deepspeed._legacy_links": "integrations.deepspeed._checkpoints.legacy_links",
    "integrations.deepspeed._saved_mean": "integrations.deepspeed._checkpoints.saved_mean",
    "integrations.deepspeed._universal": "integrations.deepspeed._checkpoints.universal",
    "integrations.autopatch._switch_job.Job": "_prefix.job:PrefixedJob",
    "cli.interfaces.advice": "cli.meeting:interface_advice",
    "rounds.worker.Worker": "rounds.rounds:Rounds",
    "rounds.kept.Kept": "rounds.buffers:BufferStore",
    "rounds.pace.Pace": "rounds.step_timer:StepTimer",
    "rounds.places.Places": "rounds.state_dict.keys:Keys",
    "transports.compression": "transports.compressors.error_feedback",
    "transports.differences": "transports.compressors.differences",
    "transports.compression.Arrived": "transports.compressors.error_feedback:_Received",
    "transports.compression.Compression": "transports.compressors.error_feedback:ErrorFeedback",
    "transports.compression.KINDS": "transports.compressors:KINDS",
    "transports.compression.check_transport": "transports.compressors:check_transport",
    "transports.differences.to_differences": "transports.compressors.differences:_all_to_all",
    "integrations.deepspeed_config.OPTIONS": "integrations.autopatch.block:OPTIONS",
    "integrations.deepspeed_config.RECIPES": "integrations.autopatch.block:RECIPES",
    "integrations.deepspeed_config.consensus": "integrations.autopatch.block:consensus",
    "integrations.deepspeed_engine.Replica": "integrations.deepspeed._replica:Replica",
    "integrations.deepspeed_engine.keep_checkpoints": "integrations.deepspeed:keep_checkpoints",
    "integrations.deepspeed_engine.lent": "patching:patched",
    "integrations.deepspeed_engine.scale_loss": "integrations.deepspeed._patches:scale_loss",
    "integrations.deepspeed_engine.share_data": "integrations.deepspeed._patches:share_data",
    "integrations.deepspeed_replica.lent": "patching:patched",
    "integrations.engine_transport.EngineTransport": "backends.base:BackendTransport",
    "integrations.failure_detection.RollCall": "backends.failure_detection:LivenessCheck",
    "integrations.failure_detection.SignIn": "backends.failure_detection:StatusStore",
    "integrations.huggingface_hook.extend": "integrations.accelerate:extend",
}
"""Old paths below ``consensus_opt``: of modules, and of names in them (``module:name`` now)."""


def warn_replaced(old: str, new: str) -> None:
    """Warn the code that called the calling function."""
    warnings.warn(f"{old} is deprecated; write {new}", DeprecationWarning, stacklevel=3)


def moved(module: str, /, **paths: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for ``module`` that finds old names: these, and those in MOVED."""

    def find(name: str) -> object:
        old = f"{module}.{name}"
        if _is_moved_module(old):
            return import_module(old)
        if (new := paths.get(name) or _successor(old)) is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn_replaced(old, new.replace(":", "."))
        return pkgutil.resolve_name(new)

    return find


def _successor(old: str) -> str | None:
    new = MOVED.get(old.removeprefix(_PREFIX)) if old.startswith(_PREFIX) else None
    return new and _PREFIX + new


def _is_moved_module(old: str) -> bool:
    return ":" not in (_successor(old) or ":")


class _OldModule(ModuleType):
    """Passes assignments on, because the code that reads a constant has moved to the successor."""

    def __getattr__(self, name: str) -> object:
        """Find a name that has moved once more, from the successor."""
        if name.startswith("__"):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(sys.modules[str(_successor(self.__name__))], name)

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        successor = sys.modules[str(_successor(self.__name__))]
        is_set_by_import = name.startswith("__") or isinstance(value, ModuleType)
        if name in vars(successor) and not is_set_by_import:
            setattr(successor, name, value)


class _MovedModules:
    """Finds and loads the modules of :data:`MOVED`, and no others."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        loader: Any = self
        # As a package, because other old paths may lie below it.
        return ModuleSpec(name, loader, is_package=True) if _is_moved_module(name) else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        successor = import_module(str(_successor(module.__name__)))
        warn_replaced(module.__name__, successor.__name__)
        contents = {name: v for name, v in vars(successor).items() if not name.startswith("__")}
        vars(module).update(contents, __getattr__=moved(module.__name__))
        module.__class__ = _OldModule


sys.meta_path.insert(0, _MovedModules())  # first: a clone may still have the old, empty folders
