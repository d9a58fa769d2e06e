"""Local steps under ``consensus-opt run``, for a script with ``torch.distributed.checkpoint``.

That library assumes that replicas are identical, and lets each replica write some of the tensors,
which would mix the state of different workers. It also loads only the keys that a new optimizer
has, and those do not include the clock (the count of steps that we store with the optimizer).
"""

from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from consensus_opt.optimizer import KEY
from consensus_opt.patching import wrap_after_import

if TYPE_CHECKING:
    from collections.abc import Callable


def install() -> None:
    """Patch the default planners, also in a process that only writes for ``async_save``."""
    planners = "torch.distributed.checkpoint.default_planner"
    wrap_after_import(planners, "dedup_save_plans", _save_worker_0)
    wrap_after_import(planners, "create_default_local_load_plan", _load_clock_if_saved)


def _save_worker_0(original: Callable[..., Any], all_plans: Any, *_: object, **__: object) -> Any:
    """Let the lowest rank write every replicated tensor, so that all come from worker 0."""
    return original(all_plans, save_to_lowest_rank=True)


def _load_clock_if_saved(
    original: Callable[..., Any],
    state_dict: dict[str, Any],
    metadata: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Plan a load that also accepts the checkpoint of a job without the prefix."""
    missing = state_dict.keys() - metadata.state_dict_metadata.keys()
    clocks = {key for key in missing if "param_groups." in key and key.endswith(f".{KEY}")}
    wanted = {key: value for key, value in state_dict.items() if key not in clocks}
    return original(wanted, metadata, *args, **kwargs)


def ask_for_clock(optimizer: Optimizer) -> None:
    """Give this optimizer's state dicts an entry into which a saved clock can be loaded."""
    if _add_entry not in optimizer._optimizer_state_dict_pre_hooks.values():
        optimizer.register_state_dict_pre_hook(_add_entry)


def _add_entry(optimizer: Optimizer) -> None:
    """Add the clock's key to the first parameter group itself, and not only to the state dict.

    From a flattened state, torch loads only the keys that the group has.
    """
    optimizer.param_groups[0].setdefault(KEY, "")
