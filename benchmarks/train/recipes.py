"""From the options of the command line to a `Method`, or to a DeepSpeed configuration."""

from __future__ import annotations

import json
from argparse import Namespace
from pathlib import Path
from typing import Any

import consensus_opt as co


def recipe(options: Namespace, steps: int) -> co.Method | dict[str, Any] | None:
    """The method that `--method` names, in a training of `steps` steps; none for sync.

    Raises:
        ValueError: a number or a topology that the recipe does not allow.
    """
    if options.deepspeed_config:
        config = json.loads(Path(options.deepspeed_config).read_text())
        return config | {"train_micro_batch_size_per_gpu": options.batch_size}
    if options.method == "sync":
        return None
    if options.method == "local_sgd":
        return co.local_sgd(options.period)
    if options.method == "gossip":
        topology = options.topology or "ring"
        return co.gossip_sgd(
            topology,
            period=options.period,
            exchanges=options.exchanges,
            accelerated=options.accelerated,
            state=options.state,
        )
    if options.method == "consensus_control":
        return co.consensus_control(
            options.topology or "ring",
            co.GradientNorm(options.rho) if options.target is None else options.target,
            during=(0.0, options.until_controlled),
            max_exchanges=options.max_exchanges,
            period=options.period,
            state=options.state,
        )
    if options.method == "dsgd_ac":
        return co.dsgd_ac(options.topology or "ring", lr_reference=options.lr)
    if options.method == "dppf":
        return co.dppf(
            options.period,
            pull=options.pull,
            lam=options.lam,
            topology=options.topology,
            exchanges=options.exchanges,
        )
    if options.method == "post_local":
        return co.post_local(until=max(1, round(options.until * steps)), period=options.period)
    return co.quadratic_sync(coefficient=options.coefficient, min_period=options.period)
