"""The metrics that a trainer's own loggers get, which take nothing but numbers."""

from consensus_opt.worker.log.run_log import RunLog, latest_logs


def metrics_of(log: RunLog, number: int = 0) -> dict[str, float]:
    """Return the figures of the optimizer with this number."""
    prefix = f"consensus_{number}" if number else "consensus"
    found = log.figures() | {f"method/{name}": is_used for name, is_used in log.methods.items()}
    return {f"{prefix}/{name}": value for name, value in found.items()}


def latest_metrics(optimizers: int = 1) -> dict[str, float]:
    """Return those of the optimizers that have taken the latest steps."""
    return {**metrics_of(log, number) for number, log in enumerate(latest_logs(optimizers))}
