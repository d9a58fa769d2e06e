"""The bytes of a run, beside those of an all-reduce of the gradients in every step."""

from consensus_opt.cli.report.run import Run, steps_of
from consensus_opt.cli.report.words import Finding, percent
from consensus_opt.cli.units import scaled


def sender(run: Run) -> str:
    """Return whose bytes ``run.rounds`` holds."""
    ranks = run.rounds["rank"]
    if run.is_simulated:
        return "all workers together"
    return f"rank {ranks[0]:.0f}" if (ranks == ranks[0]).all() else "a rank"


def finding(run: Run) -> Finding:
    """Say what was sent."""
    rounds = run.rounds
    sent, ddp = rounds["bytes_sent"].sum(), rounds["ddp_step_bytes"] @ steps_of(rounds)
    ddp -= rounds["ddp_step_bytes"][-1] * (rounds["step"][-1] - run.last_step)
    text = f"{sender(run).capitalize()} sent {scaled(sent, 'B')}"
    if ddp > 0:
        text += f", {percent(sent / ddp)} of the {scaled(ddp, 'B')} that DDP would have sent"
    return Finding("Bytes", f"{text}. The log's summary also counts what is sent between rounds.")
