"""Decides between the gradient routes of several optimizers that share a model."""

from collections.abc import Iterable


class Claims[Value]:
    """For a model with several optimizers: whose parameters need averaging across workers.

    The newest claim averages all gradients of the model, for as long as any parameter has one. A
    new optimizer takes over the claims on its parameters, so a discarded one keeps none, whether or
    not it has been garbage-collected.
    """

    def __init__(self) -> None:
        self._by_parameter: dict[int, Value] = {}

    def update(self, parameters: Iterable[int], value: Value | None) -> Value | None:
        """Claim the parameters with these ids, or with None release them; return the newest."""
        for key in parameters:
            self._by_parameter.pop(key, None)
            if value is not None:
                self._by_parameter[key] = value
        return next(reversed(self._by_parameter.values()), None)
