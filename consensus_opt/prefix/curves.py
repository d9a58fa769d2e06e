"""Gives our curves to the loggers of Trainer and Lightning, whenever they log a training step."""

from __future__ import annotations

from typing import Any

from consensus_opt.patching import after_import, wrap
from consensus_opt.rounds.monitoring.curves import latest_curves

_CONNECTOR = "trainer.connectors.logger_connector.logger_connector"


def install() -> None:
    """Patch the frameworks, now or when they are imported."""
    after_import("transformers.trainer", lambda module: wrap(module.Trainer, "log", _log))
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(f"{package}.{_CONNECTOR}", _patch_connector)


def _log(original: Any, trainer: Any, /, logs: dict[str, float], *args: Any, **kwargs: Any) -> Any:
    if "loss" in logs or "train_loss" in logs:
        logs.update(latest_curves())
    return original(trainer, logs, *args, **kwargs)


def _patch_connector(module: Any) -> None:
    wrap(module._LoggerConnector, "update_train_step_metrics", _log_step)


def _log_step(original: Any, connector: Any) -> None:
    original(connector)
    trainer = connector.trainer
    if (
        trainer.loggers
        and connector.should_update_logs
        and not trainer.fit_loop._should_accumulate()
    ):
        connector.log_metrics(latest_curves(len(trainer.optimizers)))
