"""Gives our curves to the loggers of Trainer and Lightning, whenever they log a training step."""

from typing import Any

from consensus_opt.patching import wrap_after_import
from consensus_opt.rounds.monitoring.curves import latest_curves


def install() -> None:
    """Patch the frameworks, now or when they are imported."""
    wrap_after_import("transformers.trainer", "Trainer.log", _log)
    for package in "lightning.pytorch", "pytorch_lightning":
        module = f"{package}.trainer.connectors.logger_connector.logger_connector"
        wrap_after_import(module, "_LoggerConnector.update_train_step_metrics", _log_step)


def _log(original: Any, trainer: Any, /, logs: dict[str, float], *args: Any, **kwargs: Any) -> Any:
    if "loss" in logs or "train_loss" in logs:
        logs.update(latest_curves())
    return original(trainer, logs, *args, **kwargs)


def _log_step(original: Any, connector: Any) -> None:
    original(connector)
    trainer = connector.trainer
    if (
        trainer.loggers
        and connector.should_update_logs
        and not trainer.fit_loop._should_accumulate()
    ):
        connector.log_metrics(latest_curves(len(trainer.optimizers)))
