"""Keeps the common model in the weights, and swaps the worker's own values in for training.

The common model is the workers' mean as of the latest round. The weights stay ordinary tensors, so
other threads, compiled functions and rank 0 alone may read them. Any change that a script makes to
the weights is added to the worker's own values, so a mask or a decay reaches both.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from consensus_opt.prefix.local_steps.weights import Weights, storage_of
from consensus_opt.transports.tensors import local, norms, without_autocast


class _Copies:
    """The worker's own values and the common values of one weight.

    All optimizers of the weight share this object.

    Attributes:
        place: The memory of the weight.
        pruned: Marks the values that the script keeps setting to zero, if there are any.
        depth: The number of open ``with`` blocks that have asked for the worker's own values.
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
        """Find pruned values: the zeros that the script has written to a new mean or left in it.

        This has to happen while the mean is new. Until the next mean, applying the script's mask
        again changes nothing, so the mask could not be seen. A weight that is all zeros counts as
        reset, and not as pruned.
        """
        is_zero = self.place == 0
        is_written = self.common != 0
        pruned = is_zero & (is_written if self.pruned is None else is_written | self.pruned)
        self.pruned = pruned if pruned.any() and not is_zero.all() else None


_COPIES: WeakValueDictionary[int, _Copies] = WeakValueDictionary()
"""The copies of each weight, by the weight's ``id``.

When the last optimizer of a weight is freed, its entry goes, and the weight keeps the common
values.
"""


class CommonModel:
    """The common model of one optimizer's weights.

    Attributes:
        has_loaded_weights: Whether a state dict was loaded into the model since the last swap.
        has_loaded_state: Whether one was loaded into the optimizer since the last swap.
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
        return any(not copies.is_released for copies in self._copies.values())

    def keep(self, tensors: Sequence[Tensor]) -> None:
        """Manage exactly these weights from now on.

        For a weight that is new, the present values become both the own and the common values.
        """
        with _writing():
            found = (_COPIES.get(id(tensor)) or _Copies(tensor) for tensor in tensors)
            self._copies = {id(copies.tensor): copies for copies in found}
        _COPIES.update(self._copies)

    def release(self) -> None:
        """Leave the present values in the weights for good, because all workers have them."""
        for key, copies in self._copies.items():
            if not copies.is_released:
                copies.is_released = True
                del _COPIES[key]
        self.drop()

    def drop(self) -> None:
        """Stop managing all weights. Other optimizers that share a weight go on swapping it."""
        self._copies = {}

    def update(self, tensors: Iterable[Tensor], values: Iterable[Tensor]) -> None:
        """Give these weights new common values; call it inside of :meth:`own_weights`."""
        with _writing():
            for tensor, new in zip(tensors, values, strict=True):
                if (copies := self._copies.get(id(tensor))) is not None:
                    copies.common.copy_(new.view(copies.common.shape))
        self._is_new = True

    def set_aside(self) -> dict[int, Tensor]:
        """Return the worker's own values of the weights that now hold common values, by ``id``."""
        found = self._copies.items()
        return {
            key: copies.own for key, copies in found if not (copies.depth or copies.is_released)
        }

    # ------------------------------------------------------------------ the swap

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Return a block in which the weights have the worker's own values; blocks may nest."""
        self._find_pruned()
        with self._swapped(releases_before=True, releases_after=True):
            yield

    @contextmanager
    def training_pass(self, is_backward: bool) -> Iterator[None]:
        """Return a block with the worker's own weights, for a forward or a backward pass.

        What a sharding engine has gathered for the forward pass is kept until the backward pass.
        """
        self._find_pruned()
        self._is_new = False
        awaits_backward = not is_backward and torch.is_grad_enabled()
        with self._swapped(not is_backward, releases_after=not (is_backward or awaits_backward)):
            yield

    def _find_pruned(self) -> None:
        """Look for pruned values in a new mean, before a swap takes in the script's changes."""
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
        """Put the worker's own values into the weights for the time of a block.

        The arguments say whether an engine drops its gathered copies at the first and at the second
        swap.
        """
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
        """Add the script's changes to the worker's own values, and put those into the weights."""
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
        """Store the weights as the worker's own values, and put the common values back."""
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
