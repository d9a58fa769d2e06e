"""The sockets beside training harm no job when a connection ends, or cannot be accepted."""

import errno
import socket
from unittest import mock

import pytest

from consensus_opt.backends import lifelines
from consensus_opt.backends.peers import Peers
from consensus_opt.backends.stores import LOOPBACK
from consensus_opt.backends.torch_distributed import TorchTransport
from tests.support.harness import run_ranks


def test_a_lifeline_that_is_closed_in_order_is_no_lost_machine() -> None:
    watching = lifelines._Lifelines("")
    watching._read_all = list
    with socket.create_server((LOOPBACK, 0)) as proxy:
        other = lifelines.Machine("other", "host2", *proxy.getsockname(), [], [])
        watching._connect([other])
        proxy.accept()[0].close()
    for line in watching.lines:
        line.setblocking(True)  # so that the first look sees the end
    for _ in range(2):
        watching._poll()
    assert (watching.ended, watching.lost) == ([other], [])


def ask_a_rank_without_descriptors(rank: int) -> bytes:
    accept = socket.socket.accept
    errors = [OSError(errno.EMFILE, "Too many open files")]

    def fail_once(listener: socket.socket) -> object:
        if errors:
            raise errors.pop()
        return accept(listener)

    ranks = TorchTransport()
    with mock.patch.object(socket.socket, "accept", fail_once), pytest.warns(match="open files"):
        return Peers(ranks, str.encode).ask(rank, "weights")


def test_a_rank_answers_again_after_it_has_run_out_of_descriptors() -> None:
    assert run_ranks(2, ask_a_rank_without_descriptors) == [b"weights"] * 2
