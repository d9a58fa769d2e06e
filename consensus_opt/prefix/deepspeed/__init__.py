"""``consensus-opt run`` under DeepSpeed: takes over the calls of ``deepspeed.initialize``."""

from collections.abc import Callable
from functools import partial
from typing import Any

from consensus_opt.engines.deepspeed import block
from consensus_opt.patching import wrap_after_import
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.obstacles import READS_MASTERS, refusal
from consensus_opt.prefix.local_steps.supervisor import SUPERVISORS


def install(job: PrefixedJob) -> None:
    """Handle the calls of that function, which importing the package has wrapped."""
    block.handler = partial(_initialize, job)
    wrap_after_import("deepspeed.utils", "safe_get_full_fp32_param", _read_masters)


def _initialize(job: PrefixedJob, arguments: dict[str, Any], plain: Callable[[], Any]) -> Any:
    """Import the adapter only now: a look at its module's attributes would import DeepSpeed."""
    from consensus_opt.prefix.deepspeed.engines import initialize

    return initialize(job, arguments, plain)


def _read_masters(original: Any, param: Any) -> Any:
    """The common model takes the place of the model's weights, and not of their masters."""
    for each in list(SUPERVISORS):
        is_own = any(param is weight for weight in each.optimizer.workers.engine.weights())
        if is_own and each.common_model.set_aside():
            raise refusal(each.optimizer.workers, READS_MASTERS)
    return original(param)
