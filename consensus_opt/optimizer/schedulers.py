"""Reads the length of training from a learning-rate scheduler."""

from __future__ import annotations

from typing import Any


def scheduled_steps(scheduler: Any, steps_every_batch: bool = False) -> int | None:
    """Return how often a scheduler expects its ``step()`` to be called; None if it does not say.

    It reads those of torch, DeepSpeed and transformers. The length of a cosine or polynomial
    schedule may count epochs, and is used only with ``steps_every_batch``.
    """
    functions = getattr(scheduler, "lr_lambdas", ())  # transformers binds the length to these
    found = [getattr(each, "keywords", {}).get("num_training_steps") for each in functions]
    found += [getattr(scheduler, name, None) for name in ("total_steps", "total_num_steps")]
    if steps_every_batch:
        found.append(getattr(scheduler, "T_max", None))
        found.append(scheduler.total_iters if hasattr(scheduler, "power") else None)
    return next((each for each in found if isinstance(each, int) and each > 0), None)
