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
    """Handle the calls of ``deepspeed.initialize``, which importing this package has wrapped."""
    block.handler = partial(_initialize, job)
    wrap_after_import("deepspeed.utils", "safe_get_full_fp32_param", _read_masters)


def _initialize(job: PrefixedJob, arguments: dict[str, Any], plain: Callable[[], Any]) -> Any:
    """Create an engine for a call of ``deepspeed.initialize``.

    The adapter is imported only now, because a look at its module's attributes would import
    DeepSpeed.
    """
    from consensus_opt.prefix.deepspeed.engines import initialize

    return initialize(job, arguments, plain)


def _read_masters(original: Callable[..., Any], param: Any) -> Any:
    """Refuse to return an fp32 master weight while the model holds the common model.

    The common model replaces only the model's weights, so the master would be this worker's own.
    """
    for supervisor in list(SUPERVISORS):
        is_own = any(param is weight for weight in supervisor.optimizer.workers.engine.weights())
        if is_own and supervisor.common_model.set_aside():
            raise refusal(supervisor.optimizer.workers, READS_MASTERS)
    return original(param)
