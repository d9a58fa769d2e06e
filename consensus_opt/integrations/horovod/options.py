"""Checks the arguments of ``DistributedOptimizer`` that configure Horovod's own all-reduce."""

from typing import Any

from consensus_opt.backends.horovod import hvd
from consensus_opt.methods import Method


def refuse_gradient_options(
    compression: Any, op: Any, predivide_factor: float, method: Method
) -> None:
    """Raise ``ValueError`` for an option of Horovod's all-reduce that the method cannot follow."""
    compressions = [hvd.Compression.none]
    reason = "is for sending gradients, and here models are sent"
    advice = "; to halve the bytes, pass compress='bf16' to the method"
    if method.keeps_workers_identical:
        compressions.append(hvd.Compression.fp16)
        reason = "is for Horovod's all-reduce, and quantized_gradients() takes a mean of its own"
        advice = ", because the method compresses the gradients"
    elif method.compress:
        advice = f"; the method has compress={method.compress!r} already"

    if compression not in compressions:
        raise ValueError(f"compression {reason}; leave it out{advice}")
    if op != hvd.Average:
        advice = "; in place of hvd.Sum, multiply the loss by hvd.size()" if op == hvd.Sum else ""
        raise ValueError(f"op {reason}; leave it out{advice}")
    if predivide_factor != 1.0 and not method.keeps_workers_identical:
        raise ValueError(f"gradient_predivide_factor {reason}; leave it out")
