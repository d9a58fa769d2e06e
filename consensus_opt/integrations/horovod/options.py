"""Checks the arguments of ``DistributedOptimizer`` that configure Horovod's own all-reduce."""

from typing import Any

from consensus_opt.backends.horovod import hvd
from consensus_opt.methods import Method


def is_quantized(method: Any) -> bool:
    """Tell whether an argument, whose type has not been checked yet, quantizes the gradients."""
    return isinstance(method, Method) and method.keeps_workers_identical


def refuse_gradient_options(
    compression: Any, op: Any, predivide_factor: float, method: Any
) -> None:
    """Raise ``ValueError`` for an option of Horovod's all-reduce that the method cannot follow."""
    compressions = [hvd.Compression.none]
    reason = "is for sending gradients, and here models are sent"
    if is_quantized(method):
        compressions.append(hvd.Compression.fp16)
        reason = "is for Horovod's all-reduce, and quantized_gradients() takes a mean of its own"

    if compression not in compressions:
        name = "compression"
        advice = _advice_on_compression(method)
    elif op != hvd.Average:
        name = "op"
        advice = "; in place of hvd.Sum, multiply the loss by hvd.size()" if op == hvd.Sum else ""
    elif predivide_factor != 1.0 and not is_quantized(method):
        name = "gradient_predivide_factor"
        advice = ""
    else:
        return
    raise ValueError(f"{name} {reason}; leave it out{advice}")


def _advice_on_compression(method: Any) -> str:
    if is_quantized(method):
        return ", because the method compresses the gradients"
    if getattr(method, "compress", None):
        return f"; the method has compress={method.compress!r} already"
    return "; to halve the bytes, pass compress='bf16' to the method"
