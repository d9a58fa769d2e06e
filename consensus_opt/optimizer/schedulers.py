"""Reads the length of training, and how far it has come, from learning-rate schedulers."""

from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from consensus_opt.patching import instances
from consensus_opt.worker.engine import Counters, Engine

_PROGRESS = "last_epoch _step_count T_cur T_i best num_bad_epochs cooldown_counter"


def scheduled_steps(scheduler: Any, steps_every_batch: bool = False) -> int | None:
    """Return how often a scheduler expects its ``step()`` to be called; None if it does not say.

    It reads those of torch, DeepSpeed and transformers. The length of a cosine or polynomial
    schedule may count epochs, and is used only with ``steps_every_batch``.
    """
    functions = getattr(scheduler, "lr_lambdas", ())  # transformers binds the length to these
    found = [getattr(function, "keywords", {}).get("num_training_steps") for function in functions]
    found += [getattr(scheduler, name, None) for name in ("total_steps", "total_num_steps")]
    if steps_every_batch:
        found.append(getattr(scheduler, "T_max", None))
        found.append(scheduler.total_iters if hasattr(scheduler, "power") else None)
    return next((length for length in found if isinstance(length, int) and length > 0), None)


def progress_of_schedulers(engine: Engine) -> list[Counters]:
    """Return the counters of torch's schedulers for an optimizer; the search is slow.

    An optimizer does not know its schedulers. They are sorted, so all ranks list them alike.
    """
    groups = engine.base_optimizer.param_groups
    found = [
        scheduler
        for scheduler in instances(LRScheduler)
        if getattr(getattr(scheduler, "optimizer", None), "param_groups", None) is groups
    ]
    found.sort(
        key=lambda scheduler: (type(scheduler).__name__, getattr(scheduler, "last_epoch", 0))
    )
    return [Counters.of(scheduler, _PROGRESS) for scheduler in found]
