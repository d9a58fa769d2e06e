"""Decides between the gradient routes of several optimizers that share a model."""

from collections.abc import Iterable


class Claims[Value]:
    """Records which optimizers of a shared model need gradients averaged across workers.

    Such an optimizer *claims* its parameters. The newest claim decides how all gradients of the
    model are averaged, for as long as any parameter is claimed. A new optimizer takes over the
    claims on its parameters, so a discarded optimizer keeps none, whether or not it has been
    garbage-collected.
    """

    def __init__(self) -> None:
        self._by_parameter: dict[int, Value] = {}

    def update(self, parameters: Iterable[int], value: Value | None) -> Value | None:
        """Claim the parameters with these ids for ``value``, or release them if it is None.

        Return the value of the newest claim that remains, or None.
        """
        for key in parameters:
            self._by_parameter.pop(key, None)
            if value is not None:
                self._by_parameter[key] = value
        return next(reversed(self._by_parameter.values()), None)
