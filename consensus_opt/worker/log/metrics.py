"""The metrics for the loggers of a training framework, which accept only numbers."""

from consensus_opt.worker.log.run_log import RunLog, latest_logs


def metrics_of(log: RunLog, number: int = 0) -> dict[str, float]:
    """Return the figures of a log as metrics. ``number`` tells several optimizers apart."""
    prefix = f"consensus_{number}" if number else "consensus"
    found = log.figures() | {f"method/{name}": is_used for name, is_used in log.methods.items()}
    return {f"{prefix}/{name}": value for name, value in found.items()}


def latest_metrics(optimizers: int = 1) -> dict[str, float]:
    """Return the metrics of the given number of optimizers, those that have stepped last."""
    return {**metrics_of(log, number) for number, log in enumerate(latest_logs(optimizers))}
