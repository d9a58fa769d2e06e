"""How the state of training reaches a newcomer: a manifest in JSON, then the bytes of tensors.

Each rank of a newcomer gets the state of its counterpart in worker 0. Of a tensor that is
identical on all ranks of worker 0, each rank sends one shard; any other tensor is sent whole by
the rank that has it. A newcomer only holds these bytes until the members have committed. Then its
ranks all-gather one tensor at a time, which needs no other node.
"""

import hashlib
import json
import math
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.elastic import handover, schema
from consensus_opt.elastic.chain import Chain, fill
from consensus_opt.elastic.waiter import Interrupted
from consensus_opt.errors import PeerError
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_texts
from consensus_opt.transports.tensors import can_be_averaged
from consensus_opt.transports.transport import SoloTransport, Transport
from consensus_opt.worker.handshake import fingerprint
from consensus_opt.worker.parameters import Named

_GROWTH = 256
"""How many times its own state a newcomer accepts: L-BFGS gathers 200 copies of the model."""
_SPARE_BYTES = 4 << 30
"""Further bytes that it accepts, for objects that start empty and grow during training."""
_DTYPES = {
    str(each): each
    for each in vars(torch).values()
    if isinstance(each, torch.dtype) and not str(each).startswith("torch.q")  # not quantized
}


class Entry(NamedTuple):
    """A tensor that is sent.

    Attributes:
        key: Its name in the model, or its number in the outline.
        is_sharded: Whether each rank of the node sends one shard of its bytes.
        is_on_host: Whether worker 0 keeps it on the CPU.
    """

    key: str
    dtype: str
    shape: list[int]
    is_sharded: bool
    is_on_host: bool

    def check(self) -> None:
        """Raise ``Malformed`` unless torch can make such a tensor."""
        what = f"the tensor {schema.quoted(self.key)}"
        schema.require(self.dtype in _DTYPES, f"the dtype of {what}", self.dtype, "one of torch")
        is_possible = math.prod(filter(None, self.shape)) < 2**59  # also if it has no elements
        is_possible &= all(size >= 0 for size in self.shape)
        schema.require(is_possible, f"the shape of {what}", self.shape, "that of a tensor")

    @property
    def nbytes(self) -> int:
        """The size of the whole tensor, also if this rank sends only a shard."""
        return math.prod(self.shape) * _DTYPES[self.dtype].itemsize

    def sent_bytes(self, local: Transport) -> int:
        """Return how many bytes this rank's counterpart sends, as ``tensor_split`` divides them."""
        each, rest = divmod(self.nbytes, local.size)
        return each + (local.rank < rest) if self.is_sharded else self.nbytes


class Manifest(NamedTuple):
    """What one rank sends before the bytes, which follow in the order of the entries.

    Attributes:
        outline: The state without the model, as ``handover.encode`` returns it.
        tensors: Those of the outline.
        model: The parameters and buffers.
        error: Why the state cannot be sent, so that only the newcomer raises; usually empty.
    """

    outline: Any
    tensors: list[Entry]
    model: list[Entry]
    error: str


def most_bytes(state: dict[str, Any]) -> int:
    """Return the size of the largest state that a node accepts, from its own at the start."""
    tensors: list[Tensor] = []
    text = json.dumps(handover.encode(state, tensors))
    return _GROWTH * (len(text) + sum(each.nbytes for each in tensors)) + _SPARE_BYTES


def send(transport: Transport, newcomers: int, state: dict[str, Any]) -> None:
    """Send this rank's part of the state; a collective call over the ranks of worker 0."""
    *levels, _ = transport.levels()
    inside = levels[0] if levels else SoloTransport()
    found: list[Tensor] = []
    try:
        outline, error = handover.encode(state | {"tensors": None}, found), ""
    except TypeError as why:
        outline, error = None, str(why)
    tensors = {str(number): each for number, each in enumerate(found)}
    model = state["tensors"]
    manifest = Manifest(outline, _entries(tensors, inside), _entries(model, inside), error)
    text = torch.frombuffer(bytearray(json.dumps(manifest).encode()), dtype=torch.uint8)
    payload = (
        _own_part(_as_bytes(named[entry.key]), entry, inside)
        for named, entries in ((tensors, manifest.tensors), (model, manifest.model))
        for entry in entries
    )
    length = _as_bytes(torch.tensor(len(text), device="cpu"))
    Chain(transport, newcomers).send([length], [text], payload)


def _entries(tensors: Named, inside: Transport) -> list[Entry]:
    """List the tensors; first those that all ranks of this node have, in the same order on all."""
    shared: list[str] = []
    if inside.size > 1:
        seen: Counter[str] = Counter()
        keys = {}
        for key, tensor in tensors.items():
            seen[digest := _digest(tensor)] += 1
            keys[f"{digest}-{seen[digest]}"] = key  # several tensors may have the same bytes
        first, *others = (text.split() for text in gather_texts(inside, " ".join(keys)))
        common = set(first).intersection(*others)
        shared = [keys[each] for each in first if each in common]
    ordered = {key: tensors[key] for key in shared} | tensors
    return [
        Entry(key, str(tensor.dtype), list(tensor.shape), position < len(shared), tensor.is_cpu)
        for position, (key, tensor) in enumerate(ordered.items())
    ]


def _digest(tensor: Tensor) -> str:
    found = hashlib.sha256(tensor.device.type.encode())  # it decides which backend all-gathers
    for chunk in torch.split(_as_bytes(tensor), Transport.bucket_bytes):
        found.update(chunk.cpu().numpy().data)
    return found.hexdigest()


def _as_bytes(tensor: Tensor) -> Tensor:
    """Return the values in row-major order as bytes: a view if possible, or else a copy."""
    tensor = tensor.detach()
    is_lazy = tensor.is_conj() or tensor.is_neg()
    if is_lazy or not (can_be_averaged(tensor) and tensor.is_contiguous()):
        tensor = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)
    return _view_bytes(tensor)


def _view_bytes(contiguous: Tensor) -> Tensor:
    return contiguous.as_strided([contiguous.numel()], [1]).view(torch.uint8)


def _own_part(data: Tensor, entry: Entry, local: Transport) -> Tensor:
    return data.tensor_split(local.size)[local.rank] if entry.is_sharded else data


class Receiver:
    """One rank of a newcomer, during one handover; its ``limit`` is from :func:`most_bytes`."""

    def __init__(self, local: Transport, limit: int) -> None:
        self._local, self._limit = local, limit
        self._manifest = Manifest(None, [], [], "")
        self._buckets: deque[Tensor] = deque()
        self._malformed = ""

    def receive(self, transport: Transport, newcomers: int) -> None:
        """Receive this rank's part; raise ``Interrupted`` also if it is refused."""
        chain = Chain(transport, newcomers)
        try:
            length = torch.zeros((), dtype=torch.int64, device="cpu")
            fill(_view_bytes(length), chain.receive(length.nbytes))
            self._check_size("the manifest", int(length))
            text = b"".join(each.numpy().data for each in chain.receive(int(length)))
            self._manifest = manifest = schema.parse(Manifest, text)
            if manifest.error:
                raise Interrupted(manifest.error)
            _check_outline(manifest)
            entries = manifest.tensors + manifest.model
            for entry in entries:
                entry.check()
            self._check_size("the tensors", sum(entry.nbytes for entry in entries))
        except schema.Malformed as error:
            self._malformed = str(error)
            raise Interrupted(self._malformed) from None
        self._buckets = chain.receive(sum(entry.sent_bytes(self._local) for entry in entries))

    def _check_size(self, what: str, size: int) -> None:
        expected = (
            f"between 0 and {self._limit} bytes, which is {_GROWTH} times this node's own state "
            f"and {_SPARE_BYTES >> 30} GiB; an object of steps() that grows more than that needs "
            "its full size before the loop"
        )
        schema.require(0 <= size <= self._limit, f"the size of {what}", size, expected)

    def refusal(self, is_complete: bool) -> Exception | None:
        """Return why this node cannot take the state, on all its ranks; collective over them."""
        manifest = self._manifest
        lists = manifest.tensors, manifest.model
        shards = fingerprint(str([[e.nbytes for e in each if e.is_sharded] for each in lists]))
        own = manifest.error, self._malformed, shards
        errors, faults, layouts = zip(*gather_json(self._local, own), strict=True)
        if any(errors):
            return TypeError(max(errors))
        if is_complete and len(set(layouts)) > 1:
            faults = ("its ranks have sent shards of different tensors",)
        if not any(faults):
            return None
        return PeerError(
            f"this node refuses the state that worker 0 has sent: {max(faults)}. The job goes on "
            "without it. Run the same script and release of consensus-opt on all nodes"
        )

    def state(self, device: torch.device) -> dict[str, Any]:
        """Return the state for ``handover.load``; a collective call over this node's ranks.

        What worker 0 keeps on a GPU goes to ``device``, so that no rank holds it all on the host.
        """
        tensors = dict(self._assemble(self._manifest.tensors, device))
        state: dict[str, Any] = handover.decode(self._manifest.outline, lambda n: tensors[str(n)])
        return state | {"tensors": self._assemble(self._manifest.model, device)}

    def _assemble(self, entries: list[Entry], device: torch.device) -> Iterator[tuple[str, Tensor]]:
        for entry in entries:
            where = "cpu" if entry.is_on_host else device
            tensor = torch.empty(entry.shape, dtype=_DTYPES[entry.dtype], device=where)
            data = _view_bytes(tensor)
            fill(_own_part(data, entry, self._local), self._buckets)
            if entry.is_sharded and entry.nbytes:
                self._local.all_gather(data)
            yield entry.key, tensor


def _check_outline(manifest: Manifest) -> None:
    """Decode the outline with a stand-in for each tensor, while the state can still be refused."""
    stand_ins = dict.fromkeys((each.key for each in manifest.tensors), torch.zeros(1, device="cpu"))
    try:
        state = handover.decode(manifest.outline, lambda number: stand_ins[str(number)])
        is_state = all(isinstance(state[name], kind) for name, kind in handover.PARTS.items())
    except ValueError, TypeError, LookupError, AttributeError, RecursionError:
        is_state = False
    expected = f"a state with {', '.join(handover.PARTS)}, whose tensors are all listed"
    schema.require(is_state, "the outline", manifest.outline, expected)
