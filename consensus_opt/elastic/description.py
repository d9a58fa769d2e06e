"""What must be identical on all nodes of a job; a newcomer that differs is rejected.

Nothing here may change during training, or a node that has loaded a checkpoint would differ from a
fresh one.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from inspect import signature
from numbers import Number
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import lr_scheduler

from consensus_opt.elastic.job import Job
from consensus_opt.rounds.context import RoundContext
from consensus_opt.worker.alignment import layouts
from consensus_opt.worker.handshake import describe

_INITIAL = "initial_settings"
"""The key of a parameter group that keeps them in checkpoints, as ``initial_lr`` keeps the rate."""
_FREE = {"params", "param_names", "foreach", "fused", "capturable", "last_epoch", "verbose"}
"""Options of optimizers and schedulers that do not tell one experiment from another."""


def of_node(
    context: RoundContext, job: Job, stop: int, stateful: Sequence[Any], settings: dict[str, str]
) -> dict[str, str]:
    """Return the description when the loop begins; ``settings`` are the initial ones."""
    inventory, optimizer = context.inventory, context.engine.optimizer
    same = {
        "job": job.address.job or Path(sys.argv[0]).name,
        "ranks": job.local.size,
        "devices": sorted({p.device.type for p in context.engine.parameters()}),
        **{f"method's {part}": value for part, value in vars(context.method).items()},
        **layouts(context, "parameter", inventory.shared() | inventory.untrained()),
        "optimizer": type(optimizer).__name__,
        "sizes of parameter groups": [len(group["params"]) for group in optimizer.param_groups],
        **settings,
        "total_steps": context.total_steps,
        "arguments of steps()": [stop, *(type(each).__name__ for each in stateful)],
        **{f"schedule #{i}": each for i, each in enumerate(_schedules(stateful))},
        "by_time": context.timer.given is not None,
    }
    return dict(json.loads(describe(same)))


def initial_settings(context: RoundContext) -> dict[str, str]:
    """Return the settings of the parameter groups and layers, before training changes them."""
    same = {}
    for number, group in enumerate(context.engine.optimizer.param_groups):
        options = group | {"lr": group.get("initial_lr", group.get("lr")), "initial_lr": None}
        for name, value in json.loads(
            group.setdefault(_INITIAL, describe(_plain(options)))
        ).items():
            same[f"{name} of parameter group {number}"] = value
    modules = (module for model in context.inventory.models for module in model.modules())
    return same | {f"layer #{i}": repr(each) for i, each in enumerate(filter(_is_layer, modules))}


def _is_layer(module: nn.Module) -> bool:
    """Tell whether this is one of torch's layers, which print their arguments and nothing else."""
    package, _, file = type(module).__module__.rpartition(".")
    return package == "torch.nn.modules" and file != "container" and not [*module.children()]


def _schedules(stateful: Sequence[Any]) -> list[str]:
    """Return the arguments of torch's schedulers; another class may change them as it steps."""
    found = []
    for each in stateful:
        if (kind := type(each)).__module__ == lr_scheduler.__name__:
            held = vars(each)
            names = *signature(kind).parameters, "base_lrs"
            arguments = {name: held.get(name, held.get(f"_{name}")) for name in names}
            for function in held.get("lr_lambdas", ()):  # those of transformers are partials
                arguments |= getattr(function, "keywords", {})
            text = ", ".join(f"{name}={value}" for name, value in _plain(arguments).items())
            found += [f"{kind.__name__}({text})", *_schedules(held.get("_schedulers", ()))]
    return found


def _plain(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that are numbers, strings, or collections of them."""
    found = {}
    for name, value in options.items():
        value = value.tolist() if isinstance(value, Tensor) and value.ndim == 0 else value
        parts = value if isinstance(value, tuple | list | dict) else [value]
        if name not in _FREE and all(isinstance(part, Number | str) for part in parts):
            found[name] = value
    return found
