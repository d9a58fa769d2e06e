"""Makes DistributedDataParallel broadcast its buffers only in the passes that need the result.

Wherever DDP would broadcast, each rank starts an all-gather that says whether it needs the
broadcast. It does if it is evaluating, or if ``BufferWrites`` has found a write that matters.

- If any rank needed the previous broadcast, all ranks make this one without waiting for answers.
- Otherwise a rank that needs it waits for the answers, and they broadcast if all need it.
- A rank that does not need it goes on, and reads the answers in its next pass.

So a buffer that only some ranks have written is broadcast one pass later than under plain DDP.
Every broadcast is torch's own, at a place where plain DDP makes it too.
"""

import weakref
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.buffer_writes import BufferWrites
from consensus_opt.backends.torch_distributed import HostTransport
from consensus_opt.patching import require, wrap
from consensus_opt.transports import Pending
from consensus_opt.transports.tensors import is_capturing

_SERVED: WeakKeyDictionary[DDP, _Broadcasts | None] = WeakKeyDictionary()
"""The DDPs that broadcast only when needed; None until their next pass."""


def broadcast_when_needed(ddp: DDP) -> None:
    """Let a DDP over the whole job skip the broadcasts of buffers that change no result.

    All ranks must call this between the same two passes. It sends nothing, and a second call has no
    effect. A copy of the DDP is a plain one.
    """
    _patch()
    _SERVED.setdefault(ddp, None)


@cache
def _patch() -> None:
    require("torch", DDP, "_sync_module_buffers")
    around = torch.compiler.disable(_synchronize)  # type: ignore[no-untyped-call]
    wrap(DDP, "_sync_module_buffers", around)


def _synchronize(original: Callable[..., None], ddp: DDP, *args: Any, **kwargs: Any) -> None:
    if ddp not in _SERVED:
        original(ddp, *args, **kwargs)
        return
    if _keeps_every_broadcast(ddp):
        _SERVED[ddp] = None
        original(ddp, *args, **kwargs)
        return
    channel = _channel(dist.group.WORLD)
    broadcasts = _SERVED[ddp]
    if broadcasts is None or broadcasts.channel is not channel:
        broadcasts = _SERVED[ddp] = _Broadcasts(channel)
    if broadcasts.is_due(ddp):
        # torch may undo the broadcast's change of the versions later, so do it before noting them.
        with _unsafe_preserve_version_counter(tuple(ddp.modules_buffers)):
            original(ddp, *args, **kwargs)
        broadcasts.writes.reset(ddp)


def _keeps_every_broadcast(ddp: DDP) -> bool:
    """Tell whether this pass must broadcast as plain DDP does.

    That holds in ``join()``, where rank 0 may have stopped, and during the capture of a CUDA graph,
    whose replays could not ask the other ranks. It also holds for a DDP with a buffer hook, with a
    single rank, or over only a part of the job.
    """
    if not 1 < ddp.process_group.size() == dist.get_world_size():
        return True
    if ddp._join_config.enable or hasattr(ddp, "buffer_hook"):
        return True
    return is_capturing(ddp.device)


class _Needs(NamedTuple):
    """Whether each rank needs one broadcast; ``rows`` is valid once ``pending`` has ended."""

    pending: Pending
    rows: Tensor

    def wait(self) -> list[bool]:
        self.pending.wait()
        return [bool(each) for each in self.rows.flatten().tolist()]


class _Channel:
    """Carries the needs of all DDPs of this process; creating it is collective."""

    def __init__(self) -> None:
        self._transport = HostTransport()
        self._latest: _Needs | None = None  # the transport can drop only a message that is held
        weakref.finalize(self, self._transport.drop_messages)

    def start(self, is_needed: bool) -> _Needs:
        with torch.inference_mode(False):  # gloo's own thread writes to the rows
            own = torch.tensor([is_needed], dtype=torch.uint8, device="cpu")
            rows = own.new_zeros(self._transport.size, 1)
            pending = self._transport.start_gather(own, rows)
        self._latest = _Needs(pending, rows)
        return self._latest


@lru_cache(maxsize=1)
def _channel(default_group: object) -> _Channel:
    """Return the channel of the present default group; collective the first time."""
    return _Channel()


class _Broadcasts:
    """Decides for one DDP, and alike on all ranks, which of its broadcasts take place."""

    def __init__(self, channel: _Channel) -> None:
        self.channel = channel
        self.writes = BufferWrites()
        self._previous: _Needs | None = None

    def is_due(self, ddp: DDP) -> bool:
        """Tell whether to broadcast now; collective.

        Only a rank that needs the broadcast waits for the other ranks' answers about this pass.
        """
        is_needed = not ddp.module.training or self.writes.are_found(ddp)
        previous = self._previous
        present = self.channel.start(is_needed)
        self._previous = present
        if previous is not None and any(previous.wait()):
            return True
        return is_needed and all(present.wait())
