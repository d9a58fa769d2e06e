"""Matches tensors across ranks, and tracks which optimizer owns each (contract C10).

A tensor is known by its name in the model, whatever the order of the optimizer. It is *shared*
(the method averages it), *private* (rank-local, never sent), *foreign* (another ConsensusOptimizer
averages it), or *untrained* (it is averaged only in the mean model, the temporary average of all
workers that a script evaluates or saves).

An optimizer *announces* its parameters to all others when it is made or loaded, and in its next
step after another one was made. So a discarded optimizer owns no parameters, whether or not it has
been garbage-collected.
"""

import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import is_
from weakref import WeakSet

from torch import Tensor, nn

from consensus_opt.worker.engine import Engine

type Named = dict[str, Tensor]

WRAPPERS = ("module", "_orig_mod", "_checkpoint_wrapped_module")
"""What DistributedDataParallel, torch.compile and activation checkpointing add to names."""
_PREFIXES = re.compile(rf"\b({'|'.join(WRAPPERS)})\.")
_LISTENERS: WeakSet[Announcer] = WeakSet()
"""The announcers of this process. They are only written to, so any may be freed at any time."""
_LOCK = threading.Lock()


def is_statistic(module: nn.Module, name: str) -> bool:
    """Tell whether a buffer follows the weights of its worker, and is needed to evaluate them.

    These are the running statistics of norms, the vectors of spectral norm, and torch's observers.
    """
    is_spectral = name in ("_u", "_v") or hasattr(module, f"{name[:-2]}_orig")
    is_observer = type(module).__module__.startswith("torch.ao.")
    return is_spectral or is_observer or name.endswith(("running_mean", "running_var"))


class Announcer:
    """Lets the optimizers and hooks of a process tell each other which parameters they average.

    Attributes:
        foreign: By ``id``, the parameters of the models that others have announced.
        is_announced: Whether all other announcers know which parameters this announcer averages.
    """

    def __init__(self, models: list[nn.Module]) -> None:
        self.models = models
        self.foreign: dict[int, Tensor] = {}
        self.is_announced = False
        self.listen()

    def listen(self) -> None:
        """Ask all others to announce their parameters when they next step or load."""
        with _LOCK:
            _LISTENERS.add(self)
            for other in _LISTENERS:
                other.is_announced = False

    def claim(self, parameters: Iterable[Tensor]) -> None:
        """Announce these parameters, which all others then treat as foreign."""
        held = set(map(id, parameters))
        with _LOCK:
            self.is_announced = True
            for other in set(_LISTENERS) - {self}:
                found = (p for model in other.models for p in model.parameters())
                other.foreign |= {id(p): p for p in found if id(p) in held}


class Inventory(Announcer):
    """The tensors of one optimizer and of its models.

    Attributes:
        has_private: Whether flags of DDP or of MoE layers make a tensor private.
        positions: The index of each shared parameter in the optimizer, by its name.
        is_named: Whether the names are the model's or the engine's, and not mere positions.
    """

    def __init__(self, engine: Engine, models: list[nn.Module]) -> None:
        super().__init__(models)
        self.engine = engine
        self.has_private = True
        self.positions: dict[str, int] = {}
        self.is_named = False
        self._held: list[Tensor] = []
        self._local: dict[int, Tensor] = {}
        self._shared: Named = {}
        self.announce()

    def shared(self) -> Named:
        """Return the optimizer's parameters that are not private, in its order (contract C5)."""
        held = self.engine.parameters()
        if len(held) != len(self._held) or not all(map(is_, held, self._held, strict=True)):
            self._held, self._shared, self.is_announced = held, self.named(held), False
            position = {id(p): i for i, p in enumerate(held)}
            self.positions = {name: position[id(p)] for name, p in self._shared.items()}
            self.is_named = not self._names().keys().isdisjoint(position)
        return self._shared

    def share_all(self) -> None:
        """Treat no tensor as private: the transport connects only ranks with equal parts."""
        self.has_private, self._held = False, []

    def keep_local(self, tensors: Iterable[Tensor]) -> None:
        """Treat these tensors as private, instead of the tensors of the previous call."""
        self._local = {id(tensor): tensor for tensor in tensors}
        self._held = []  # so that shared() looks again

    def untrained(self) -> Named:
        """Return the models' parameters that are neither private nor in a ConsensusOptimizer."""
        held = {*map(id, (*self.engine.parameters(), *self.engine.weights())), *self.foreign}
        return self.named(p for m in self.models for p in m.parameters() if id(p) not in held)

    def buffers(self) -> Named:
        """Return the models' buffers that are not private."""
        return self.named(buffer for model in self.models for buffer in model.buffers())

    def named(self, tensors: Iterable[Tensor], private: bool = False) -> Named:
        """Return the tensors by name. A tensor without a name gets a number.

        Private tensors are left out, unless ``private`` is True.
        """
        names, ignored = self._names(), self._private()
        found: Named = {}
        nameless = 0
        omits_private = self.has_private and not private
        for key, tensor in {id(tensor): tensor for tensor in tensors}.items():
            if omits_private and (key in ignored or self.engine.is_private(tensor)):
                continue
            name = _PREFIXES.sub("", names.get(key, str(nameless)))
            nameless += key not in names
            while name in found:
                name += "'"
            found[name] = tensor
        return found

    def _names(self) -> Mapping[int, str]:
        names = self.engine.names()
        for number, model in reversed(list(enumerate(self.models))):
            prefix = f"models[{number}]" if number else ""
            found = (*model.named_parameters(prefix), *model.named_buffers(prefix))
            names |= {id(tensor): name for name, tensor in found}
        return names

    def _private(self) -> set[int]:
        """Return the ids of the models' private tensors, beyond those that the engine recognizes.

        A copy of the first model, such as an EMA, has lost the flags that mark them. So a tensor of
        a later model is private if the first model's tensor of the same name is.
        """
        ignored = {*self._ignored_by_ddp(), *self._local}
        tensors = ((*model.named_parameters(), *model.named_buffers()) for model in self.models)
        found = [[(_PREFIXES.sub("", name), t) for name, t in of_model] for of_model in tensors]
        flagged = {n for n, t in chain(*found[:1]) if id(t) in ignored or self.engine.is_private(t)}
        return ignored | {id(tensor) for name, tensor in chain(*found[1:]) if name in flagged}

    def _ignored_by_ddp(self) -> Iterator[int]:
        for module in (*model.modules() for model in self.models):
            if ignored := set(getattr(module, "_ddp_params_and_buffers_to_ignore", ())):
                found = (*module.named_parameters(), *module.named_buffers())
                yield from (id(tensor) for name, tensor in found if {name, f".{name}"} & ignored)

    def announce(self) -> None:
        """Tell the other inventories which parameters of their models this optimizer averages."""
        self.claim([*self.engine.parameters(), *self.engine.weights()])


def unwrapped(module: nn.Module) -> nn.Module:
    """Return the model inside DDP, an engine or ``torch.compile``.

    A script may call ``train()`` or ``eval()`` on this inner model alone.
    """
    for name in WRAPPERS:
        if name in module._modules and (inner := module._modules[name]) is not None:
            return unwrapped(inner)
    return module
