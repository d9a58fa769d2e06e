"""What each family of methods needs of a DeepSpeed engine that is yet to be made."""

from dataclasses import dataclass
from typing import Any

from torch import nn

from consensus_opt.engines.deepspeed.block import at
from consensus_opt.engines.deepspeed.config import check_quantized, zero_settings
from consensus_opt.engines.deepspeed.gradients import bucket_size
from consensus_opt.methods import Method


@dataclass(frozen=True)
class Needs:
    """The needs of local steps, which leave the gradients to the engine."""

    method: Method

    def check(self, config: dict[str, Any], model: nn.Module) -> None:
        """Raise ``ValueError`` for an engine that only the other family can serve."""

    def set_defaults(self, config: dict[str, Any], model: nn.Module, ranks: int) -> None:
        """Fill in defaults in the configuration of a worker of ``ranks`` ranks, among several."""

    def copies(self, workers: int) -> float:
        """Return the number of fp32 copies of the model that the method keeps.

        docs/results.md measures them.

        """
        method = self.method
        copies = len(method.keeps) + (method.outer is not None)
        if method.compress not in (None, "1bit", "low_rank"):
            return copies + 3
        if method.adds_differences:
            return copies + (1 if method.topology is None else 2)
        return copies + (2 if method.overlap or method.delay else 0)


class _OfIdenticalWorkers(Needs):
    """The needs of the methods that exchange gradients between the workers."""

    def check(self, config: dict[str, Any], model: nn.Module) -> None:
        check_quantized(config, model, self.method)

    def set_defaults(self, config: dict[str, Any], model: nn.Module, ranks: int) -> None:
        """Make ZeRO's buckets as small as the exchange's, which can then start in the pass."""
        zero = zero_settings(config)
        is_unset = at(zero, "reduce_bucket_size") in (None, "auto")
        if is_unset and at(zero, "stage"):
            values = bucket_size(model.parameters(), int(zero["stage"]), ranks)
            config["zero_optimization"] = {**zero, "reduce_bucket_size": values}

    def copies(self, workers: int) -> float:
        if self.method.may_send_factors:  # residuals, offsets, and the weights in a pass
            return 3
        return 1 + 1 / workers if workers > 2 else 1


def needs_of(method: Method) -> Needs:
    """Return the needs of the method with which a job begins."""
    return _OfIdenticalWorkers(method) if method.keeps_workers_identical else Needs(method)
