"""Keeps the workers' common model in the weights, and swaps a worker's own in where it trains.

The weights are ordinary tensors, so threads, compiled functions and rank 0 alone may read them.
What a script writes is added to the worker's own weights, so a mask or a decay reaches both.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from consensus_opt.prefix.local_steps.weights import Weights, storage_of
from consensus_opt.transports.tensors import local, norms, without_autocast


class _Copies:
    """The worker's own and the common values of one weight, which all its optimizers share.

    Attributes:
        place: The memory of the weight.
        pruned: Marks the values that the script keeps setting to zero, if there are any.
        depth: The number of open blocks that have asked for the worker's own values.
        is_released: Whether the weight keeps what it holds, and is no longer swapped.
    """

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.place = storage_of(tensor)
        self.own = self.place.clone()
        self.common = self.place.clone()
        self.pruned: Tensor | None = None
        self.depth = 0
        self.is_released = False

    def follow_move(self) -> None:
        """Follow a weight that has got other memory, as by ``model.to()`` or ``p.data = ...``."""
        if local(self.tensor).data_ptr() == self.place.data_ptr():
            return
        self.place = place = storage_of(self.tensor)
        if place.shape == self.own.shape:
            self.own, self.common = self.own.to(place), self.common.to(place)
            self.pruned = None if self.pruned is None else self.pruned.to(place.device)
        else:
            self.own, self.common, self.pruned = place.clone(), place.clone(), None

    def find_pruned(self) -> None:
        """Find the zeros that the script has written to a new mean, or has left in it.

        Until the next mean its mask changes nothing, and so could not be seen again. A weight
        that is all zeros has only been reset.
        """
        is_zero = self.place == 0
        is_written = self.common != 0
        pruned = is_zero & (is_written if self.pruned is None else is_written | self.pruned)
        self.pruned = pruned if pruned.any() and not is_zero.all() else None


_COPIES: WeakValueDictionary[int, _Copies] = WeakValueDictionary()
"""By the ``id`` of each weight. When its last optimizer is freed, it keeps the common values."""


class CommonModel:
    """The common model of one optimizer's weights.

    Attributes:
        has_loaded_weights: Whether a state dict was loaded into the model since the last swap.
        has_loaded_state: The same for the optimizer.
    """

    def __init__(self, weights: Weights) -> None:
        self.has_loaded_weights = False
        self.has_loaded_state = False
        self._weights = weights
        self._copies: dict[int, _Copies] = {}
        self._is_new = False  # whether no training pass has begun since the last update

    @property
    def is_kept(self) -> bool:
        """Whether any weight has values of the worker's own beside the common ones."""
        return any(not each.is_released for each in self._copies.values())

    def keep(self, tensors: Sequence[Tensor]) -> None:
        """Serve these weights. For a new one, the present values are both own and common."""
        with _writing():
            found = (_COPIES.get(id(each)) or _Copies(each) for each in tensors)
            self._copies = {id(each.tensor): each for each in found}
        _COPIES.update(self._copies)

    def release(self) -> None:
        """Leave the present values in the weights for good, because all workers have them."""
        for key, each in self._copies.items():
            if not each.is_released:
                each.is_released = True
                del _COPIES[key]
        self.drop()

    def drop(self) -> None:
        """Serve no weight any more; other optimizers go on serving theirs."""
        self._copies = {}

    def update(self, tensors: Iterable[Tensor], values: Iterable[Tensor]) -> None:
        """Give these weights new common values; call it inside of :meth:`own_weights`."""
        with _writing():
            for tensor, new in zip(tensors, values, strict=True):
                if (copies := self._copies.get(id(tensor))) is not None:
                    copies.common.copy_(new.view(copies.common.shape))
        self._is_new = True

    def set_aside(self) -> dict[int, Tensor]:
        """Return the worker's own values of the weights that hold common ones, by their ``id``."""
        found = self._copies.items()
        return {key: each.own for key, each in found if not (each.depth or each.is_released)}

    # ------------------------------------------------------------------ the swap

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Return a block in which the weights have the worker's own values; blocks may nest."""
        self._find_pruned()
        with self._swapped(releases_before=True, releases_after=True):
            yield

    @contextmanager
    def training_pass(self, is_backward: bool) -> Iterator[None]:
        """The same for a pass. An engine keeps what it has gathered until its backward pass."""
        self._find_pruned()
        self._is_new = False
        awaits_backward = not is_backward and torch.is_grad_enabled()
        with self._swapped(not is_backward, releases_after=not (is_backward or awaits_backward)):
            yield

    def _find_pruned(self) -> None:
        """Look at what the script has written to a new mean, before a swap takes that in."""
        if not self._is_new:
            return
        copies = [each for each in self._copies.values() if not (each.depth or each.is_released)]
        if not copies:
            return
        copies.sort(key=lambda each: each.place.itemsize == 2)  # the order of norms()
        with _writing():
            for each in copies:
                each.follow_move()
            places, _, common = _columns(copies)
            have_shrunk = (norms(places, 1) < norms(common, 1)).tolist()  # this waits for a GPU
            for each, has_shrunk in zip(copies, have_shrunk, strict=True):
                if has_shrunk or each.pruned is not None:
                    each.find_pruned()

    @contextmanager
    def _swapped(self, releases_before: bool, releases_after: bool) -> Iterator[None]:
        held = [each for each in self._copies.values() if not each.is_released]
        with self._changing([each for each in held if not each.depth], releases_before) as copies:
            self._put_own(copies)
        for each in held:
            each.depth += 1
        try:
            yield
        except BaseException:
            releases_after = True
            raise
        finally:
            for each in held:
                each.depth -= 1
            ended = [each for each in held if not (each.depth or each.is_released)]
            with self._changing(ended, releases_after) as copies:
                self._put_common(copies)

    @contextmanager
    def _changing(self, copies: list[_Copies], releases: bool) -> Iterator[list[_Copies]]:
        if not copies:
            yield copies
            return
        with _writing(), self._weights.writable():
            for each in copies:
                each.follow_move()
            yield copies
            self._weights.after_write()
            if releases:
                self._weights.release()
        self.has_loaded_weights = self.has_loaded_state = False

    def _put_own(self, copies: list[_Copies]) -> None:
        if not copies:
            return
        if self.has_loaded_weights:
            self._follow_load(copies)
        places, own, common = _columns(copies)
        torch._foreach_sub_(common, places)  # exactly 0 wherever the script has written nothing
        torch._foreach_sub_(own, common)
        for each in copies:
            if each.pruned is not None:
                each.pruned &= each.place == 0  # the script may have given some a value again
                each.own.masked_fill_(each.pruned, 0)
        torch._foreach_copy_(common, places)
        torch._foreach_copy_(places, own)

    def _follow_load(self, copies: list[_Copies]) -> None:
        """Let the worker go on from loaded weights, unless the script has only put them back."""
        for each in copies:
            if self.has_loaded_state or not torch.equal(each.place, each.common):
                each.own.copy_(each.place)
                each.common.copy_(each.place)
                each.pruned = None

    def _put_common(self, copies: list[_Copies]) -> None:
        if copies:
            places, own, common = _columns(copies)
            torch._foreach_copy_(own, places)
            torch._foreach_copy_(places, common)


def _columns(copies: list[_Copies]) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
    places = [each.place for each in copies]
    return places, [each.own for each in copies], [each.common for each in copies]


@contextmanager
def _writing() -> Iterator[None]:
    with torch.inference_mode(False), torch.no_grad(), without_autocast():
        yield
