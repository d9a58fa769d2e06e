"""Finds a moving average of the weights that parts between the workers.

One that the script updates between its steps reads the common model, and stays equal. One that it
updates inside the training pass, or inside the optimizer, follows the worker.
"""

from collections.abc import Collection, Sequence
from typing import Any

from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.compression.checksums import checksum
from consensus_opt.prefix.guarantees.obstacles import UnaveragedParameters
from consensus_opt.rounds.agreement.handshake import common
from consensus_opt.transports.tensors import has_mean, layout, local, norms
from consensus_opt.transports.transport import Transport


class MovingAverages:
    """The parameters that have the shape of a trained one, but that no optimizer holds.

    Args:
        trained: Its keys are the parameters that the optimizers hold.
        unaveraged: Knows the other parameters that get gradients, as no average does.
    """

    def __init__(self, trained: Any, unaveraged: UnaveragedParameters) -> None:
        self._trained = trained
        self._unaveraged = unaveraged
        self._norms: Any = WeakIdKeyDictionary()  # by module: the latest, and whether they moved

    def _of(self, module: nn.Module) -> dict[str, Tensor]:
        found = [pair for pair in module.named_parameters() if pair[1] not in self._trained]
        with_gradients = set(map(id, self._unaveraged.trained))
        found = [pair for pair in found if id(pair[1]) not in with_gradients]
        shapes = {each.shape for each in self._trained} if found else set()
        return {name: each for name, each in found if each.shape in shapes and has_mean(each)}

    def checksum(self, modules: Collection[nn.Module]) -> Any:
        """Return a checksum of those that have changed since the last call, or 0 if none has."""
        inner = {id(child) for module in modules for child in module.children()}
        total: Any = 0
        for module in (each for each in modules if id(each) not in inner):
            if tensors := [local(each).detach() for each in self._of(module).values()]:
                now = norms(tensors)
                before, had_moved = self._norms.get(module, (now, False))
                has_moved = (now != before.to(now)).any() if len(now) == len(before) else False
                self._norms[module] = now, has_moved | had_moved
                total = total + checksum(now) * has_moved
        return total

    def moved(self, levels: Sequence[Transport]) -> list[Tensor]:
        """Return those that have moved on all ranks, in one order; collective."""
        moving = [module for module, (_, has_moved) in self._norms.items() if has_moved]
        own = {
            f"{number}.{name}: {layout(each)}": each
            for number, module in enumerate(moving)
            for name, each in self._of(module).items()
        }
        return [own[text] for text in common(levels, own)]
