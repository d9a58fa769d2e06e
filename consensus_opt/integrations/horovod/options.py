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
    if method.keeps_workers_identical:
        compressions.append(hvd.Compression.fp16)
        reason = "is for Horovod's all-reduce, and quantized_gradients() takes a mean of its own"

    if compression not in compressions:
        name = "compression"
        advice = _advice_on_compression(method)
    elif op != hvd.Average:
        name = "op"
        advice = "; in place of hvd.Sum, multiply the loss by hvd.size()" if op == hvd.Sum else ""
    elif predivide_factor != 1.0 and not method.keeps_workers_identical:
        name = "gradient_predivide_factor"
        advice = ""
    else:
        return
    raise ValueError(f"{name} {reason}; leave it out{advice}")


def _advice_on_compression(method: Method) -> str:
    if method.keeps_workers_identical:
        return ", because the method compresses the gradients"
    if method.compress:
        return f"; the method has compress={method.compress!r} already"
    return "; to halve the bytes, pass compress='bf16' to the method"
