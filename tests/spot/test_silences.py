"""A machine that falls silent ends every wait, and a stall within the patience changes nothing.

Each job has two ranks in network namespaces, and a timeout of an hour.
"""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from benchmarks import network
from consensus_opt import PeerError
from consensus_opt.backends import departures, lifelines, stores
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.prefix import patches
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.distributed.backends.test_dead_ranks import fail
from tests.distributed.backends.test_departures import wait_until
from tests.prefix import test_local_steps as local
from tests.support.harness import run_ranks_loosely, side_by_side

PATIENCE = 4
STALL = 3


class Link:
    """The port of the switch that leads to rank 1's machine."""

    def __init__(self, namespace: str) -> None:
        switch = f"{namespace.rpartition('-')[0]}-switch"
        self._set = f"ip -n {switch} link set w1"

    def stall(self) -> None:
        """Drop all packets from now on, for less than the patience."""
        subprocess.run(f"{self._set} nomaster", shell=True, check=True)
        subprocess.Popen(f"sleep {STALL}; {self._set} master bridge", shell=True)

    def vanish(self) -> None:
        """Take the machine away, so that none of its connections is closed."""
        if dist.get_rank() == 1:
            subprocess.run(f"{self._set} nomaster", shell=True, check=True)
            fail("kill")


def wait_for_lifelines() -> None:
    wait_until(lambda: dist.group.WORLD in departures.GONE)
    dist.barrier()
    time.sleep(0.3)


def a_loss_in_the_first_batch(link: Link) -> None:
    patches.start(local.options("auto"))
    model = DDP(nn.Linear(16, 16))  # a broadcast of buffers would fail first
    wait_for_lifelines()
    link.vanish()
    with pytest.raises(PeerError) as caught:
        local.train(model, local.adam(model))
    assert caught.value.ranks == (1,)


def a_loss_while_the_script_waits_in_the_store(link: Link) -> None:
    lifelines.watch_default_group()
    wait_for_lifelines()
    link.vanish()
    with pytest.raises(RuntimeError):
        dist.distributed_c10d._get_default_store().get("a key of rank 1")
    assert lifelines.lost().ranks == [1]


def a_loss_before_the_ranks_know_each_other(link: Link) -> None:
    link.vanish()
    lifelines.watch_default_group()
    with pytest.raises(RuntimeError):
        dist.new_group()
    assert str(lifelines.lost()) == f"machine {network.address(1)}"


def a_loss_before_the_lifelines_connect(link: Link) -> None:
    store = dist.distributed_c10d._get_default_store()
    if dist.get_rank() == 0:
        store.wait(["entered"])
        time.sleep(0.5)
    lifelines.watch_default_group()
    store.add("entered", 1)
    link.vanish()
    with pytest.raises(RuntimeError):
        dist.barrier()
    assert lifelines.lost().ranks == [1]


def a_loss_after_a_stall_at_the_start(link: Link) -> None:
    if dist.get_rank() == 1:
        lifelines.watch_default_group()
    dist.barrier()
    if dist.get_rank() == 0:
        link.stall()
        lifelines.watch_default_group()
    dist.barrier()
    time.sleep(PATIENCE)
    dist.barrier()
    assert lifelines.lost() is None
    time.sleep(0.3)
    link.vanish()
    with pytest.raises(RuntimeError):
        dist.barrier()
    assert lifelines.lost().ranks == [1]


def a_stall_while_ranks_meet_beside_horovod(link: Link) -> None:
    stores.CONNECT_SECONDS = 1.0
    world = TorchTransport()
    connect = stores.socket.create_connection

    def stall_first(*arguments: Any) -> Any:
        stores.socket.create_connection = connect
        link.stall()
        return connect(*arguments)

    wait_for_lifelines()
    if world.rank == 1:
        stores.socket.create_connection = stall_first
    assert stores.meet(world, [0, 1]).problem == ""


CASES = [
    a_loss_after_a_stall_at_the_start,
    a_loss_in_the_first_batch,
    a_loss_while_the_script_waits_in_the_store,
    a_loss_before_the_ranks_know_each_other,
    a_loss_before_the_lifelines_connect,
    a_stall_while_ranks_meet_beside_horovod,
]


def on_own_machine(rank: int, namespaces: list[str], case: Callable[[Link], None]) -> str:
    dist.barrier()
    earlier = dist.group.WORLD  # the other rank may still be in the barrier
    dist.destroy_process_group()
    os.setns(os.open(f"/run/netns/{namespaces[rank]}", os.O_RDONLY), os.CLONE_NEWNET)
    os.environ.update(MASTER_ADDR=network.address(0), MASTER_PORT="29500", LOCAL_RANK="0")
    os.environ.update({"GLOO_SOCKET_IFNAME": "eth0", lifelines.PATIENCE: str(PATIENCE)})
    dist.init_process_group("gloo", timeout=timedelta(hours=1), world_size=earlier.size())
    dist.barrier()
    time.sleep(0.3)
    case(Link(namespaces[1]))
    return "passed"


@pytest.fixture(scope="module")
def outcomes(as_root: None) -> Iterator[dict[Any, Future[Any]]]:  # noqa: F811
    with ExitStack() as stack:
        clusters = {
            case: stack.enter_context(network.cluster(2, 1e7, label=f"case{number}"))
            for number, case in enumerate(CASES)
        }
        yield side_by_side(
            lambda case: run_ranks_loosely(2, on_own_machine, clusters[case], case, lost=[1]), CASES
        )


@pytest.mark.parametrize("case", CASES)
def test_between_two_machines(case: Any, outcomes: dict[Any, Future[Any]]) -> None:
    assert outcomes[case].result()[0] == "passed", outcomes[case].result()
