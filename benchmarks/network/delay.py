"""A cable between two network namespaces that holds each frame for a time.

Its ends are TAP devices, between which a thread of this process passes the frames. That needs no
`netem`, which many kernels of containers lack.
"""

import ctypes
import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

End = tuple[str, str]
"""A namespace, and the name of the device in it."""
_TUNSETIFF, _IFF_TAP, _IFF_NO_PI, _CLONE_NEWNET = 0x400454CA, 0x0002, 0x1000, 0x40000000
_TUNSETOFFLOAD, _IFF_VNET_HDR, _TUN_F_CSUM, _TUN_F_TSO4 = 0x400454D0, 0x4000, 0x01, 0x02
_LONGEST_SLEEP = 0.1
_FRAME = 66_000
"""TCP's segments pass whole, up to 64 kB: in frames of 1.5 kB, Python cannot carry 1 Gbit/s."""


@contextmanager
def cable(one: End, other: End, seconds: float) -> Iterator[None]:
    """Make both devices; a frame that one sends arrives at the other so many seconds later."""
    with ExitStack() as stack:
        ends = []
        for end in (one, other):
            with ThreadPoolExecutor(1) as thread:  # which stays in the namespace, and then ends
                ends.append(thread.submit(_open_tap, *end).result())
            stack.callback(os.close, ends[-1])
        stop = threading.Event()
        carrier = threading.Thread(target=_carry, args=(*ends, seconds, stop), daemon=True)
        carrier.start()
        stack.callback(carrier.join)
        stack.callback(stop.set)
        yield


def enter(namespace: str) -> None:
    """Move this thread, and those that it starts later, into a network namespace."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {namespace}")


def _open_tap(namespace: str, device: str) -> int:
    enter(namespace)
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    flags = _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", device.encode(), flags))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    return tap


def _carry(one: int, other: int, seconds: float, stop: threading.Event) -> None:
    opposite = {one: other, other: one}
    held: deque[tuple[float, int, bytes]] = deque()
    while not stop.is_set():
        sleep = max(0.0, held[0][0] - time.monotonic()) if held else _LONGEST_SLEEP
        for end in select.select(opposite, (), (), sleep)[0]:
            with suppress(BlockingIOError):
                while True:
                    held.append((time.monotonic() + seconds, opposite[end], os.read(end, _FRAME)))
        while held and held[0][0] <= time.monotonic():
            with suppress(OSError):  # a device that is down drops the frame
                os.write(*held.popleft()[1:])
