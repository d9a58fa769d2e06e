"""Rejects the jobs in which the methods with identical workers cannot work."""

import os

from consensus_opt.advice import UNDER_PREFIX, advice
from consensus_opt.backends.launcher import STORE
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Transport


def check_fixed_size() -> None:
    """Raise ``ValueError`` in an elastic job, unless the prefix follows Horovod's resets."""
    is_horovods = os.environ.get("HOROVOD_ELASTIC") == "1" and not UNDER_PREFIX.is_set()
    if os.environ.get(STORE) or is_horovods:
        raise ValueError(
            advice(
                "this job is elastic, and the method needs the same ranks in every "
                "backward pass; write controlled_streaming(), or start a job of fixed size",
                f"{STORE} is set, so this job is elastic, and consensus-opt run needs a job of "
                "fixed size",
            )
        )


def check_job(transport: Transport, shards: Transport | None, engine_reduces: bool) -> None:
    """Raise if the job is elastic, or if the method cannot use its transports.

    A sharded replica needs an engine that reduces its gradients, and hands them to the exchange.
    """
    check_fixed_size()
    if shards is not None and shards.size > 1 and not engine_reduces:
        raise ValueError(
            f"shards= spans {shards.size} ranks, and the method gets the gradients of a "
            "sharded model only from fsdp.consensus() or DeepSpeed; use one of them, or write "
            "controlled_streaming()"
        )
    *inside, across = transport.levels()
    sends_messages = across.size > 1 and not across.batch
    if len(inside) > 1 or (sends_messages and not isinstance(across, PointToPoint)):
        raise TypeError(
            f"transport is {transport!r}, and the method needs point-to-point messages "
            "between the nodes; leave transport= out, or derive its class from PointToPoint"
        )
