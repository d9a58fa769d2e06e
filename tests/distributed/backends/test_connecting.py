"""What a job is told at its start, and if a backend fails. GPUs and NCCL's errors are simulated."""

import ctypes
import os
import time
import warnings
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt import ConsensusOptimizer, PeerError, QuantizedState, local_sgd, quantized_hook
from consensus_opt.backends import failure_detection, launch_order, node, process_groups, stores
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.patching import patched
from consensus_opt.transports import HierarchicalTransport, SoloTransport
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.cluster import Cluster, model_and_optimizer
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU

NO_MEMORY = (
    "NCCL error, unhandled system error\nLast error:\nError while creating shared memory segment\n"
    "Exception raised from create at NCCLUtils.cpp:77"
)
ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"


def nccl_fails_on_rank_1(rank: int) -> str:
    def all_reduce(tensor: Tensor, real: Any = dist.all_reduce, **options: Any) -> Any:
        if tensor.is_cuda and rank == 1:
            raise dist.DistBackendError(NO_MEMORY)
        return real(tensor, **options) if tensor.is_cpu else None

    (transport,) = node.inside_workers(TorchTransport(timeout=60), [[0, 1]], 1)
    SimulatedGPU()
    vars(dist).update(all_reduce=all_reduce, is_nccl_available=lambda: True)
    vars(process_groups)["nccl"] = lambda *_: None
    vars(torch.cuda)["get_device_properties"] = lambda _: SimpleNamespace(uuid=rank)
    with pytest.raises(RuntimeError) as raised:
        transport.mean(torch.empty(64, device=DEVICE))
    dist.barrier()
    return str(raised.value)


def test_R241_each_rank_of_a_node_learns_why_nccl_cannot_connect() -> None:
    first, second = run_ranks(2, nccl_fails_on_rank_1)
    assert first == second
    assert first.startswith("NCCL failed on rank 1: NCCL error")
    assert first.index("shared memory segment") < first.index("/dev/shm") < first.index("_DEBUG")
    assert "NCCLUtils" not in first
    assert "timeout" not in first


def one_node_has_no_store(rank: int) -> str:
    def refuse(*_: Any) -> None:
        raise OSError("Too many open files")

    world = TorchTransport(timeout=60)
    if rank == 1:
        vars(stores)["serve_store"] = refuse
    with pytest.raises(RuntimeError) as raised:
        node.inside_workers(world, [[0], [1, 2]], 1)
    return str(raised.value)


def test_R241_all_nodes_learn_why_one_cannot_connect() -> None:
    (text,) = set(run_ranks(3, one_node_has_no_store))
    assert text.startswith(
        "the ranks of a node cannot connect: rank 1 cannot listen on 127.0.0.1: Too"
    )
    assert "ulimit -n" in text


def fail_at_once(rank: int) -> list[str]:
    def fail(_: Tensor, **options: Any) -> None:
        options.clear()  # the traceback would keep the group's connections open
        raise dist.DistBackendError(NO_MEMORY)

    failure_detection._LAST_RANK_SECONDS = 0.5
    real, texts = dist.all_reduce, []
    for failing, calling in ((0, 1), (0, 1)), ((1,), (0, 1)), ((1,), (1,)):
        transport = TorchTransport(timeout=60)
        vars(dist)["all_reduce"] = fail if rank in failing else real
        if rank in calling:
            with pytest.raises(PeerError) as raised:
                transport.mean(torch.ones(4))
            texts.append(str(raised.value))
        dist.barrier()
    return texts


def test_R241_an_error_that_comes_at_once_blames_no_slow_rank() -> None:
    first, second = run_ranks(2, fail_at_once)
    for text, rank in zip([*first, *second], [0, 1, 1, 1, 1], strict=True):
        assert text.startswith(f"the backend failed on rank {rank}: NCCL error")
        assert "/dev/shm" in text
        assert not {"slow,", "timeout,", "within"} & set(text.split())
    assert "Ranks [0] have reported nothing" in second[2]


def come_late(rank: int) -> str:
    transport = TorchTransport(timeout=60)
    if rank == 0:
        gloo = transport._group._get_backend(torch.device("cpu"))
        gloo._set_default_timeout(timedelta(seconds=0.2))
    while rank == 1 and not transport._liveness.store.check(["0"]):
        time.sleep(0.01)
    failure_detection._LAST_RANK_SECONDS = 20
    with pytest.raises(PeerError) as raised:
        transport.mean(torch.ones(4))
    return str(raised.value)


def test_a_rank_that_comes_after_the_timeout_of_another_is_told_so() -> None:
    """Its own call fails at once, because the other rank has closed the group."""
    for text in run_ranks(2, come_late):
        assert "did not reach it within" in text
        assert "set a larger timeout" in text


def warnings_on_simulated_gpus(rank: int) -> dict[str, int]:
    gpu, found = SimulatedGPU(), {}
    cluster = Cluster(gpu)

    def count(name: str, transport: Any, shards: Any = None) -> None:
        launch_order._warn_once.cache_clear()
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            for _ in range(2):
                inner = model_and_optimizer(gpu, [(8, 8)])[1]
                options = {"transport": transport, "shards": shards, "broadcast": False}
                ConsensusOptimizer(inner, local_sgd(4), **options)
        found[name] = sum(ORDER in str(each.message) for each in said)

    inside, across = cluster.transports()
    by_node = HierarchicalTransport(inside, across)
    del os.environ[ORDER]
    count("another rank", by_node)
    inside.rank = 0
    count("replicated", by_node)
    count("sharded", across, inside)
    count("each GPU is a worker", across)
    count("one worker", SoloTransport(), inside)
    os.environ[ORDER] = "1"
    count("set", by_node)
    del os.environ[ORDER]
    across.waits_on_device = False
    count("rounds over gloo, Horovod or MPI", by_node)
    return found


def test_R242_only_a_job_with_nccl_inside_and_between_workers_is_told_to_order_it() -> None:
    (found,) = run_ranks(1, warnings_on_simulated_gpus)
    assert {name: count for name, count in found.items() if count} == {
        "replicated": 1,
        "sharded": 1,
    }


def with_faults_on_the_second_node(rank: int) -> list[list[str]]:
    """It lacks the variable. Then it has that, but rank 2 has an old NCCL, and 3 an old driver."""

    def driver_version(version: Any) -> int:
        version.contents.value = 12020 if rank == 3 else 12030
        return 0

    def warned() -> list[str]:
        with warnings.catch_warnings(record=True) as said:
            launch_order.warn_of_unordered_nccl(across, inside, [SimpleNamespace(is_cuda=True)])
        return [str(each.message).partition(",")[0] for each in said]

    os.environ[ORDER] = "1" if rank < 2 else "0"
    inside, across = (TorchTransport(group, 60) for group in process_groups.of_replica(2, 60))
    inside.waits_on_device = across.waits_on_device = True
    of_variable = warned()
    os.environ[ORDER] = "1"
    with (
        patched(dist, is_nccl_available=lambda: True),
        patched(torch.cuda.nccl, version=lambda: (2, 21, 5) if rank == 2 else (2, 26, 2)),
        patched(torch.version, cuda="12.10"),
        patched(ctypes, CDLL=lambda _: SimpleNamespace(cuDriverGetVersion=driver_version)),
    ):
        return [of_variable, warned()]


def test_R242_rank_0_tells_of_a_missing_variable_an_old_nccl_and_an_old_driver() -> None:
    (of_variable, of_versions), *others = run_ranks(4, with_faults_on_the_second_node)
    assert of_variable == [f"{ORDER} is not 1 on 2 of the job's ranks"]
    assert of_versions == [
        f"NCCL 2.21.5 ignores {ORDER} on 1 of the job's ranks",
        "the installed driver is for CUDA 12.2 on 1 of the job's ranks",
    ]
    assert others == [[[], []]] * 3


def warnings_of_the_hook(rank: int) -> list[int]:
    """The transports and the DDP claim to be on GPUs, but the gradients go over gloo."""
    os.environ.pop(ORDER, None)
    TorchTransport.waits_on_device = property(lambda _: True, lambda *_: None)
    counts = []
    for replica_size in 1, 2:
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
        ddp.register_comm_hook(QuantizedState(replica_size=replica_size), quantized_hook)
        ddp.parameters = lambda: [SimpleNamespace(is_cuda=True)]
        with warnings.catch_warnings(record=True) as said:
            ddp(torch.ones(4)).sum().backward()
        counts.append(sum(f"{ORDER} is not 1 on 4" in str(each.message) for each in said))
    return counts


def test_the_hook_tells_of_the_variable_if_a_worker_has_several_ranks() -> None:
    assert run_ranks(4, warnings_of_the_hook) == [[0, 1], [0, 0], [0, 0], [0, 0]]
