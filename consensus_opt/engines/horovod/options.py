"""Checks the arguments of ``DistributedOptimizer`` that configure Horovod's own all-reduce."""

from typing import Any, Literal, NamedTuple

from consensus_opt.backends.horovod.transport import hvd
from consensus_opt.methods import Method


class Rules(NamedTuple):
    """Which of Horovod's options a method accepts.

    Attributes:
        reason: The words with which an error explains that an option does not apply.
        advice: What the error about ``compression`` recommends instead.
        compressions: The accepted values of ``compression``.
        takes_predivide_factor: Whether ``gradient_predivide_factor`` may differ from 1.
        transport: The method's default transport, if it has one.
    """

    reason: str
    advice: str
    compressions: tuple[Any, ...] = (hvd.Compression.none,)
    takes_predivide_factor: bool = False
    transport: Literal["gloo"] | None = None

    def check(self, compression: Any, op: Any, predivide_factor: float) -> None:
        """Raise ``ValueError`` for an option that the method cannot follow."""
        if compression not in self.compressions:
            raise ValueError(f"compression {self.reason}; leave it out{self.advice}")
        if op != hvd.Average:
            hint = "; in place of hvd.Sum, multiply the loss by hvd.size()" if op == hvd.Sum else ""
            raise ValueError(f"op {self.reason}; leave it out{hint}")
        if predivide_factor != 1.0 and not self.takes_predivide_factor:
            raise ValueError(f"gradient_predivide_factor {self.reason}; leave it out")


def rules_of(method: Method) -> Rules:
    """Return the rules of the method with which a job begins."""
    if method.keeps_workers_identical:
        return Rules(
            reason="is for Horovod's all-reduce, and the method takes a mean of its own",
            advice=", because the method compresses the gradients",
            compressions=(hvd.Compression.none, hvd.Compression.fp16),
            takes_predivide_factor=True,
            transport="gloo",
        )
    advice = "; to halve the bytes, pass compress='bf16' to the method"
    if method.compress:
        advice = f"; the method has compress={method.compress!r} already"
    return Rules("is for sending gradients, and here models are sent", advice)
