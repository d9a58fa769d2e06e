"""Starts Horovod among ranks that torch.distributed connects, as `horovodrun --gloo` would."""

import ctypes
import os
import socket

import horovod.torch as hvd
import torch
import torch.distributed as dist
from horovod.runner.common.util.hosts import HostInfo, get_host_assignments
from horovod.runner.gloo_run import create_run_env_vars, create_slot_env_vars
from horovod.runner.http.http_server import RendezvousServer

from benchmarks import network
from consensus_opt.integrations.horovod import DistributedOptimizer as DistributedOptimizer

_CLONE_NEWUTS = 0x04000000


def start(rank: int, nodes: int) -> None:
    """Initialize Horovod with one rank on each node of a `network.cluster`; collective."""
    _take_host_name(network.address(rank))
    slots = get_host_assignments([HostInfo(network.address(m), 1) for m in range(nodes)], nodes)
    port = torch.zeros((), dtype=torch.int64)
    if rank == 0:
        server = RendezvousServer()
        port += server.start()
        server.init(slots)
    dist.broadcast(port, 0)
    links = [os.environ["GLOO_SOCKET_IFNAME"]]
    variables = create_run_env_vars(network.address(0), links, int(port))
    variables |= create_slot_env_vars(slots[rank])
    os.environ.update({name: str(value) for name, value in variables.items()})
    hvd.init()


def _take_host_name(name: str) -> None:
    """Give only this process another host name, at which Horovod's process sets listen."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUTS):
        raise OSError(ctypes.get_errno(), "cannot make a namespace for the host name")
    socket.sethostname(name)
