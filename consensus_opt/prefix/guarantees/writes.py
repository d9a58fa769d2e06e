"""A script's writes to a weight, recorded so that they reach the worker's and the common values.

An operation in place is repeated on either, so a mask, a clamp or a decay is exact in both. So is
``p.copy_(f(p))``. Whatever else changes a weight, such as a load or a random draw, gives both the
same values. No recording is trusted: it has to reproduce what the script has left in place.
"""

import zlib
from collections.abc import Callable, Collection, Iterator
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.compression.checksums import checksum
from consensus_opt.prefix.guarantees.weights import storage_of
from consensus_opt.rounds.probes import Searched
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.transports.tensors import addresses, bits_of, can_be_averaged, local, overwrite

COPIES_IN = ("copy_", "__setitem__")
_MOST_WRITES, _MOST_READS = 8, 4
"""So many are recorded for a weight between two steps. More writes give both the same values."""


class Call(NamedTuple):
    """A call of one of torch's functions."""

    function: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def is_attribute(self) -> bool:
        return getattr(self.function, "__name__", "") in ("__get__", "__set__")

    @property
    def name(self) -> str:
        return getattr(
            self.function.__self__ if self.is_attribute else self.function, "__name__", ""
        )

    @property
    def sets(self) -> bool:
        return self.is_attribute and self.function.__name__ == "__set__"

    @property
    def is_repeatable_write(self) -> bool:
        """Whether it writes its first argument, and draws no random numbers."""
        return self.sets or self.name == "__setitem__" or _is_deterministic_in_place(self.name)

    def leaves(self) -> Iterator[Any]:
        for each in *self.args, *self.kwargs.values():
            yield from each if type(each) in (list, tuple) else (each,)

    def tensors(self) -> list[Tensor]:
        return [each for each in self.leaves() if isinstance(each, Tensor)]

    def mapped(self, change: Callable[[Any], Any]) -> Call:
        def argument(each: Any) -> Any:
            return type(each)(map(change, each)) if type(each) in (list, tuple) else change(each)

        keywords = {name: argument(each) for name, each in self.kwargs.items()}
        return Call(self.function, tuple(map(argument, self.args)), keywords)

    def by_element(self) -> list[Call]:
        """Return a call of a ``_foreach`` function as one call for each tensor that it writes."""
        if not self.name.startswith("_foreach"):
            return [self]
        columns = [each if type(each) in (list, tuple) else None for each in self.args]
        pairs = list(zip(self.args, columns, strict=True))
        rows = (tuple([c[i]] if c else a for a, c in pairs) for i in range(len(self.args[0])))
        return [self._replace(args=row) for row in rows]

    def run(self) -> Any:
        return self.function(*self.args, **self.kwargs)


@cache
def _is_deterministic_in_place(name: str) -> bool:
    is_in_place = name.endswith("_") and (not name.endswith("__") or name.startswith("__i"))
    if (
        not is_in_place
        or name in ("resize_", "set_", "detach_")
        or not hasattr(torch.ops.aten, name)
    ):
        return False
    packet = getattr(torch.ops.aten, name)
    tags = (tag for overload in packet.overloads() for tag in getattr(packet, overload).tags)
    return torch.Tag.nondeterministic_seeded not in tags


class _View(NamedTuple):
    """Stands for a view of the weight; without a size, for all of it."""

    size: Any = None
    stride: Any = None
    offset: int = 0


class Weight:
    """A weight that the script has used since the last step.

    Args:
        tensor: The weight.
        set_aside: Gets the worker's values under its ``id``, while others are in their place.

    Attributes:
        shown: The common values that are in its place, if any.
        writes: The recorded calls, which come on top of those or of the worker's values.
    """

    def __init__(self, tensor: Tensor, set_aside: dict[int, Tensor]) -> None:
        self.tensor = tensor
        self.shown: Tensor | None = None
        self.writes: tuple[Call, ...] = ()
        self._set_aside = set_aside
        self._reads: list[tuple[Tensor, tuple[Call, ...]]] = []
        self._sources: Any = WeakIdKeyDictionary()  # the call behind the result of each read

    @property
    def is_read(self) -> bool:
        return bool(self._reads)

    @property
    def is_replaced(self) -> bool:
        """Whether the writes copy given values into it."""
        return any(map(_replaces, self.writes))

    def show(self, common: Tensor) -> None:
        if common is not self.shown:
            self._keep_own()
            self._settle()
            self._put(common, self.writes)
            self.shown = common
        is_known = any(c is common and w is self.writes for c, w in self._reads)
        if not is_known and len(self._reads) < _MOST_READS:
            self._reads.append((common, self.writes))

    def hide(self) -> None:
        """Put the worker's values in place."""
        if self.shown is not None:
            self._settle()
            self._put(self._set_aside[id(self.tensor)], self.writes)
            self.shown = None
            if not self.writes:
                del self._set_aside[id(self.tensor)]

    def _keep_own(self) -> None:
        if id(self.tensor) not in self._set_aside:
            self._set_aside[id(self.tensor)] = storage_of(self.tensor).clone()

    def note_result(self, call: Call, result: Any) -> None:
        """Remember the call behind the result of a read, which the script may write back."""
        is_new = isinstance(result, Tensor) and all(result is not each for each in call.leaves())
        if is_new and result.is_floating_point() and len(self._sources) < _MOST_READS:
            self._sources[result] = call

    def needs_common(self, call: Call) -> bool:
        """Tell whether this write may put back what was read, or may be one too many."""
        return self.is_read or call.sets or len(self.writes) == _MOST_WRITES

    def record(self, call: Call) -> None:
        """Record a write that is about to be made."""
        self._keep_own()
        if call.sets:
            call = Call(Tensor.copy_, call.args, {})
        write = call.mapped(self._recorded)
        is_whole = write.name == "copy_" and _replaces(write) and write.args[0] == _View()
        self.writes = (write,) if is_whole else (*self.writes, write)[:_MOST_WRITES]

    def _recorded(self, argument: Any) -> Any:
        if not isinstance(argument, Tensor):
            return argument
        tensor = self.tensor
        if shares_memory(argument, tensor):
            offset = local(argument).storage_offset() - local(tensor).storage_offset()
            view = _View(argument.size(), argument.stride(), int(offset))
            return _View() if view == (tensor.size(), tensor.stride(), 0) else view
        if argument in self._sources:
            return self._sources[argument].mapped(self._recorded)
        return argument.detach().clone()

    def _resolved(self, argument: Any) -> Any:
        if isinstance(argument, Call):
            return argument.mapped(self._resolved).run()
        if not isinstance(argument, _View):
            return argument
        data = self.tensor.data
        if argument.size is None:
            return data
        return data.as_strided(*argument[:2], data.storage_offset() + argument.offset)

    def _put(self, values: Tensor, writes: tuple[Call, ...]) -> None:
        place = storage_of(self.tensor)
        if place.numel() == values.numel():  # the script may have given it another size
            overwrite(place, values.view(place.shape))
            for each in writes:
                self._resolved(each)

    def _settle(self) -> None:
        """Find the writes that explain the values in place, which may be those of a read again."""
        place = storage_of(self.tensor)
        if self.shown is None or (not self.writes and _are_identical(place, self.shown)):
            return
        found = place.clone()
        for common, writes in *self._reads, (self.shown, self.writes):
            self._put(common, writes)
            if place.numel() == common.numel() and _are_identical(place, found):
                self.writes = writes
                return
        overwrite(place, found)
        self.writes = (Call(Tensor.copy_, (_View(), self.tensor.detach().clone()), {}),)


class UnseenWrites:
    """Compares checksums of the weights, for writes that the watch cannot see, as NumPy's.

    Streaming computes them in each step anyway, and then they are not computed twice.
    """

    def __init__(self) -> None:
        self._tensors: Collection[Tensor] = ()
        self._addresses: list[int] = []
        self._searched = Searched([])
        self._sums: Tensor | None = None

    def note(self, tensors: list[Tensor], streaming: Writes) -> None:
        """Take the present values as those to compare with."""
        self._tensors, self._sums = tensors, None
        if streaming.source is not None and streaming.source.x.tensors is tensors:
            self._tensors, self._sums = streaming.source.named.values(), streaming.sums
        if self._sums is None and tensors:
            self._sums = self._checksums()

    def skip(self) -> None:
        """Find nothing until the next ``note``."""
        self._sums = None

    def are_found(self) -> bool:
        """Compare, once after each ``note``."""
        sums, self._sums = self._sums, None
        return sums is not None and not self._checksums().to(sums).equal(sums)

    def _checksums(self) -> Tensor:
        if (places := addresses(self._tensors)) != self._addresses:
            self._addresses = places
            self._searched = Searched(self._tensors)
        return self._searched.checksums()


def fingerprint(call: Call) -> Any:
    """Return a checksum of a recorded write's operands, as a number or on their device."""
    total: Any = zlib.crc32(call.name.encode())
    for each in call.leaves():
        if isinstance(each, Call):
            total = total + fingerprint(each)
        elif not isinstance(each, Tensor):
            total = total + zlib.crc32(repr(each).encode())
        elif can_be_averaged(each):
            total = total + checksum(each)
    return total


def shares_memory(view: Tensor, weight: Tensor) -> bool:
    """Tell whether a tensor begins inside of a weight; an engine may keep all in one buffer."""
    if view is weight or view.dtype != weight.dtype or not can_be_averaged(view):
        return view is weight
    whole = local(weight)
    return 0 <= local(view).data_ptr() - whole.data_ptr() < max(whole.nbytes, 1)


def _replaces(write: Call) -> bool:
    return write.name in COPIES_IN and isinstance(write.args[-1], Tensor)


def _are_identical(place: Tensor, values: Tensor) -> bool:
    is_same_size = place.numel() == values.numel()
    return is_same_size and torch.equal(bits_of(place), bits_of(values.to(place).view(place.shape)))
