"""What launchers leave in the environment, and what becomes of it without a backend."""

import os
import socket
from itertools import product

import psutil
import pytest
import torch
import torch.distributed as dist

from benchmarks.common.launchers import free_port
from consensus_opt.backends.detect import find_transport
from consensus_opt.backends.launcher import disagreement, local_size
from consensus_opt.backends.node import inside_workers
from consensus_opt.integrations.environment import init_process_group, local_rank, place
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks

VARIABLES = {
    "torchrun": ("RANK", "WORLD_SIZE"),
    "Open MPI": ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    "MVAPICH": ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
    "MPICH": ("PMI_RANK", "PMI_SIZE"),
    "horovodrun": ("HOROVOD_RANK", "HOROVOD_SIZE"),
    "PMIx": ("PMIX_RANK", "SLURM_STEP_NUM_TASKS"),
    "Cray": ("PALS_RANKID", "SLURM_STEP_NUM_TASKS"),
    "srun": ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
}
"""Of each launcher the variables with rank and size, by a word of its name."""


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    for names in (*VARIABLES.values(), ("MASTER_ADDR", "MASTER_PORT")):
        for name in names:
            monkeypatch.delenv(name, raising=False)


def start(monkeypatch: pytest.MonkeyPatch, launcher: str, rank: int, size: int) -> None:
    for name, value in zip(VARIABLES[launcher], (rank, size), strict=True):
        monkeypatch.setenv(name, str(value))


@pytest.mark.parametrize("launcher", VARIABLES)
def test_R047_rank_and_size_are_read_from_each_launchers_variables(
    monkeypatch: pytest.MonkeyPatch, launcher: str
) -> None:
    start(monkeypatch, launcher, 3, 8)
    found = place()
    assert found is not None
    assert launcher in found.launcher
    assert (found.rank, found.size) == (3, 8)
    assert found.variable == VARIABLES[launcher][1]
    assert found.mpi == (launcher in ("Open MPI", "MVAPICH", "MPICH", "PMIx", "Cray"))


def test_a_process_that_no_launcher_started_has_no_place_and_is_alone() -> None:
    assert place() is None
    assert find_transport(1.0).size == 1


@pytest.mark.parametrize("outer", ["Open MPI", "PMIx", "srun"])
def test_torchrun_started_by_another_launcher_counts(
    monkeypatch: pytest.MonkeyPatch, outer: str
) -> None:
    start(monkeypatch, outer, 1, 2)
    start(monkeypatch, "torchrun", 9, 16)
    found = place()
    assert found is not None
    assert (found.rank, found.size) == (9, 16)


@pytest.mark.parametrize(
    ("launcher", "way"),
    [
        ("torchrun", r"torch.distributed.init_process_group\('gloo'\)"),
        ("horovodrun", r"horovod.torch.init\(\)"),
        ("srun", r"environment.init_process_group\('gloo'\)"),
    ],
)
def test_several_processes_without_a_backend_are_told_how_to_connect(
    monkeypatch: pytest.MonkeyPatch, launcher: str, way: str
) -> None:
    start(monkeypatch, launcher, 0, 4)
    with pytest.raises(RuntimeError, match=rf"started 4 processes \({VARIABLES[launcher][1]}\)"):
        find_transport(1.0)
    with pytest.raises(RuntimeError, match=way):
        find_transport(1.0)


def test_a_backend_that_sees_one_of_several_processes_is_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert find_transport(1.0).size == 1
        start(monkeypatch, "torchrun", 0, 4)
        with pytest.raises(RuntimeError, match=r"started 4 processes .* sees only this one"):
            find_transport(1.0)
        assert TorchTransport(timeout=1.0).size == 1
        nest(monkeypatch, "Open MPI", 1, 2, "RANK=0 WORLD_SIZE=1")
        with pytest.raises(RuntimeError, match="inherited WORLD_SIZE; write 'unset RANK"):
            find_transport(1.0)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("launcher", VARIABLES)
def test_one_process_of_any_launcher_is_alone(
    monkeypatch: pytest.MonkeyPatch, launcher: str
) -> None:
    start(monkeypatch, launcher, 0, 1)
    assert find_transport(1.0).size == 1


def test_R047_what_torch_distributed_lacks_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="no launcher started this process: none of WORLD_SIZE"):
        init_process_group()
    start(monkeypatch, "srun", 0, 4)
    monkeypatch.setenv("MASTER_ADDR", "host1")
    with pytest.raises(RuntimeError, match="MASTER_PORT is not set"):
        init_process_group()
    monkeypatch.delenv("MASTER_ADDR")
    with pytest.raises(RuntimeError, match="MASTER_ADDR and MASTER_PORT are not set"):
        init_process_group()


def test_sbatch_and_salloc_without_srun_train_alone_and_say_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SLURM_NTASKS", "4")
    monkeypatch.setenv("SLURM_PROCID", "0")
    with pytest.warns(UserWarning, match="reserved 4 tasks, and this process trains alone"):
        assert find_transport(1.0).size == 1
    with pytest.raises(RuntimeError, match="salloc, srun python"):
        init_process_group()


def under_srun_pty(rank: int, terminal: bool, job_of_a_shell: bool) -> int:
    os.environ.update(SLURM_PTY_PORT="1", SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="4")
    stream = os.openpty()[1] if terminal else os.open(os.devnull, os.O_RDWR)
    for number in 0, 2:
        os.dup2(stream, number)
    (os.setpgrp if job_of_a_shell else os.setsid)()
    if (size := place().size) > 1:
        with pytest.raises(RuntimeError, match=r"to train alone.* SLURM_STEP_NUM_TASKS=1 python"):
            find_transport(1.0)
        os.environ["SLURM_STEP_NUM_TASKS"] = "1"
    init_process_group(timeout=20)
    assert find_transport(20).size == 1
    return size


@pytest.mark.parametrize(
    ("terminal", "job_of_a_shell", "size"),
    [(True, True, 1), (True, False, 4), (False, True, 4)],
    ids=["typed into the shell", "srun --pty python", "another srun in the shell"],
)
def test_only_a_command_in_an_interactive_slurm_shell_is_alone(
    terminal: bool, job_of_a_shell: bool, size: int
) -> None:
    assert run_ranks(1, under_srun_pty, terminal, job_of_a_shell) == [size]


def local_rank_for_torch(rank: int) -> list[str | None]:
    for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE"):
        os.environ.pop(name, None)
    found = []
    for backend, reports in ("cpu:gloo", False), ("gloo", True), ("cpu:gloo", True):
        if reports:
            os.environ.update(OMPI_COMM_WORLD_LOCAL_RANK="3", OMPI_COMM_WORLD_LOCAL_SIZE="4")
        os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
        init_process_group(backend, timeout=20)
        found.append(os.environ.get("LOCAL_RANK"))
        dist.destroy_process_group()
    return found


def test_a_backend_that_may_use_gpus_learns_the_local_rank_of_any_launcher() -> None:
    assert run_ranks(1, local_rank_for_torch) == [[None, None, "3"]]


def meet_at(rank: int, addresses: tuple[str, str], port: int) -> int:
    dist.barrier()
    dist.destroy_process_group()
    os.environ.update(MASTER_ADDR=addresses[rank], MASTER_PORT=str(port))
    init_process_group(timeout=20)
    return find_transport(20).size


@pytest.mark.parametrize(
    "addresses",
    [("::1", "[::1]"), ("[::1]", "::1"), ("localhost", "127.0.0.2"), ("127.0.0.1", "127.0.0.2")],
    ids=str,
)
def test_ranks_meet_at_an_address_that_each_spells_differently(addresses: tuple[str, str]) -> None:
    """Rank 0 may be given the loopback, and the others its address."""
    if "::1" in addresses:
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6 loopback")
    assert run_ranks(2, meet_at, addresses, free_port()) == [2, 2]


def test_the_innermost_launcher_gives_the_local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    """All ranks of an mpirun in a Slurm job inherit one and the same SLURM_LOCALID."""
    monkeypatch.setattr(os, "environ", {})
    assert local_rank() == 0
    for rank, name in enumerate(("SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "LOCAL_RANK"), 1):
        os.environ[name] = str(rank)
        assert local_rank() == rank


INSIDE = {
    "Open MPI": ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    "MVAPICH": ("MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
    "MPICH": ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    "horovodrun": ("HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE"),
    "PMIx": ("SLURM_LOCALID", "SLURM_STEP_TASKS_PER_NODE"),
    "srun": ("SLURM_LOCALID", "SLURM_STEP_TASKS_PER_NODE"),
}
"""Of each launcher the variables with the local rank and size."""


def nest(monkeypatch: pytest.MonkeyPatch, launcher: str, rank: int, size: int, other: str) -> None:
    """Be one of the processes that a launcher has started on one node, with other variables too."""
    names = (*VARIABLES[launcher], *INSIDE[launcher])
    own = dict(zip(names, map(str, (rank, size) * 2), strict=True))
    monkeypatch.setattr(os, "environ", dict(each.split("=") for each in other.split()) | own)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)


@pytest.mark.parametrize("launcher", INSIDE)
@pytest.mark.parametrize(
    "inherited",
    [
        "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0",
        "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0 LOCAL_WORLD_SIZE=1",
        "RANK=1 WORLD_SIZE=2",
        "RANK=1 WORLD_SIZE=4 LOCAL_RANK=0",
        "RANK=0 WORLD_SIZE=6 LOCAL_RANK=0",
        "LOCAL_RANK=0",
        "RANK= WORLD_SIZE= LOCAL_RANK=",
    ],
)
def test_R240_what_a_container_or_a_pod_has_exported_does_not_count(
    monkeypatch: pytest.MonkeyPatch, launcher: str, inherited: str
) -> None:
    for rank in range(4):
        nest(monkeypatch, launcher, rank, 4, inherited)
        assert launcher in place().launcher
        assert (place().rank, place().size, local_rank(), local_size()) == (rank, 4, rank, 4)
        assert not disagreement()


@pytest.mark.parametrize(
    ("inner", "outer"),
    [
        ("horovodrun", "PMI_RANK=0 PMI_SIZE=1 MPI_LOCALRANKID=0"),
        ("horovodrun", "OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=1"),
        ("horovodrun", "RANK=0 WORLD_SIZE=4 LOCAL_RANK=0"),
        ("horovodrun", "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0 LOCAL_SIZE=1 CROSS_RANK=0 CROSS_SIZE=1"),
        ("Open MPI", "HOROVOD_RANK=0 HOROVOD_SIZE=1 HOROVOD_LOCAL_RANK=0"),
        ("MPICH", "SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=4 SLURM_LOCALID=0"),
    ],
)
def test_other_launchers_nest_too(monkeypatch: pytest.MonkeyPatch, inner: str, outer: str) -> None:
    for rank in range(2):
        nest(monkeypatch, inner, rank, 2, outer)
        assert (place().rank, place().size, local_rank(), local_size()) == (rank, 2, rank, 2)
        assert not disagreement()


@pytest.mark.parametrize("outer", INSIDE)
@pytest.mark.parametrize(
    "own",
    [
        "TORCHELASTIC_RUN_ID=none GROUP_WORLD_SIZE=2 LOCAL_WORLD_SIZE=8",
        "CROSS_RANK=1 CROSS_SIZE=2 LOCAL_SIZE=8",
    ],
    ids=["torchrun", "deepspeed"],
)
def test_one_launcher_for_each_node_counts_in_any_order_of_the_nodes(
    monkeypatch: pytest.MonkeyPatch, outer: str, own: str
) -> None:
    for node in range(2):
        nest(monkeypatch, outer, node, 2, f"RANK=11 WORLD_SIZE=16 LOCAL_RANK=3 {own}")
        assert (place().rank, place().size, local_rank(), local_size()) == (11, 16, 3, 8)
        assert not disagreement()


def test_a_wrapper_script_may_choose_the_only_visible_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    nest(monkeypatch, "srun", 3, 4, "RANK=3 WORLD_SIZE=4 LOCAL_RANK=0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    assert (place().rank, local_rank(), local_size()) == (3, 0, 4)


JOBS_OF_ONE_RANK = (
    "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0 LOCAL_SIZE=1 CROSS_RANK=0 CROSS_SIZE=1",
    "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0 TORCHELASTIC_RUN_ID=none GROUP_WORLD_SIZE=1",
)


@pytest.mark.parametrize(
    ("launcher", "rank", "size", "other", "said"),
    [
        *product(["Open MPI", "MPICH", "srun"], [1], [2], JOBS_OF_ONE_RANK, ["started 2"]),
        ("Open MPI", 0, 1, "SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=4", "srun started 4"),
    ],
)
def test_a_launcher_may_start_independent_jobs(
    monkeypatch: pytest.MonkeyPatch, launcher: str, rank: int, size: int, other: str, said: str
) -> None:
    nest(monkeypatch, launcher, rank, size, other)
    with pytest.warns(UserWarning, match=f"{said} processes, and this one trains alone"):
        assert find_transport(1.0).size == 1


@pytest.mark.parametrize(
    ("launcher", "other"),
    [
        *product(["Open MPI", "MPICH", "srun"], ["RANK=0 WORLD_SIZE=4 LOCAL_RANK=0"]),
        *product(["Open MPI", "MPICH"], ["RANK=0 WORLD_SIZE=3 CROSS_RANK=0 CROSS_SIZE=1"]),
    ],
)
def test_R240_in_doubt_all_ranks_say_what_to_unset(
    monkeypatch: pytest.MonkeyPatch, launcher: str, other: str
) -> None:
    for rank in range(2):
        nest(monkeypatch, launcher, rank, 2, other)
        with pytest.raises(RuntimeError, match=f"unset RANK WORLD.*unset {VARIABLES[launcher][1]}"):
            find_transport(1.0)


def test_a_rank_outside_its_block_does_not_wait_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    nest(monkeypatch, "srun", 0, 2, "RANK=3 WORLD_SIZE=4")
    with pytest.raises(RuntimeError, match="unset RANK WORLD_SIZE"):
        init_process_group()


def spawned_outside_its_block(rank: int) -> tuple[int, int]:
    os.environ.update(SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="2", RANK="2", WORLD_SIZE="4")
    return place().rank, place().size


def test_a_script_may_number_the_ranks_that_it_spawns_in_any_order() -> None:
    assert run_ranks(1, spawned_outside_its_block) == [(2, 4)]


def spawned_beside_idle_tasks(rank: int) -> tuple[int, int, int]:
    os.environ.update(SLURM_PROCID="0", SLURM_STEP_NUM_TASKS="8", SLURM_LOCALID="0")
    return place().size, local_rank(), find_transport(20).size


def test_ranks_that_are_connected_settle_it() -> None:
    assert run_ranks(2, spawned_beside_idle_tasks) == [(2, 0, 2), (2, 1, 2)]


def listening() -> set[tuple[str, int]]:
    return {each.laddr for each in psutil.Process().net_connections() if each.status == "LISTEN"}


def addresses_of_the_store(rank: int, host: str, port: int, ranks_here: int) -> set[str]:
    dist.barrier()
    dist.destroy_process_group()
    os.environ.update(MASTER_ADDR=host, MASTER_PORT=str(port), LOCAL_WORLD_SIZE=str(ranks_here))
    init_process_group(timeout=20)
    return {address for address, number in listening() if number == port}


@pytest.mark.parametrize(
    ("host", "ranks_here", "allowed"),
    [
        ("127.0.0.2", 2, {"127.0.0.2"}),
        ("localhost", 2, {"127.0.0.1"}),
        ("localhost", 1, {"0.0.0.0", "::"}),
    ],
    ids=["address", "name", "other nodes need another address"],
)
def test_the_store_of_the_job_listens_where_the_ranks_look_for_it(
    host: str, ranks_here: int, allowed: set[str]
) -> None:
    first, second = run_ranks(2, addresses_of_the_store, host, free_port(), ranks_here)
    assert len(first) == 1
    assert first <= allowed
    assert not second


def addresses_of_a_node(rank: int) -> set[str]:
    world = TorchTransport(timeout=20)
    os.environ["GLOO_SOCKET_IFNAME"] = max(psutil.net_if_addrs(), key=lambda name: name != "lo")
    before = listening()
    (node,) = inside_workers(world, [[0, 1]], 1)
    found = {address for address, _ in listening() - before}
    node.mean(torch.ones(1))
    return found


def test_the_ranks_of_a_node_listen_on_the_loopback_whichever_interface_the_job_has() -> None:
    assert run_ranks(2, addresses_of_a_node) == [{"127.0.0.1"}] * 2
