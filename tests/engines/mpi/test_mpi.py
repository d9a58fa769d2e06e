"""MPI: real jobs under mpirun, most checks together in one (see worker.py).

The oracle is StackedTransport, or what is computed here. Names that begin with R are those of
cases in the list of what goes wrong with launchers.
"""

import os
import subprocess
from typing import Any

import pytest
import torch

from consensus_opt.transports import all_reduce_bytes
from tests.engines.mpi.methods import METHODS
from tests.support import parity, streamed, uneven
from tests.support.harness import error_of, run_ranks, side_by_side
from tests.support.launchers import launch, launch_loosely
from tests.support.problems import same
from tests.support.shared_jobs import needs, selected

pytestmark = pytest.mark.mpi

FAILURES = "tests.engines.mpi.failures"
EVERYWHERE = ("operations", "trajectories", "two_optimizers", "hook")
ON_TWO = (
    *EVERYWHERE,
    "four_megabytes_both_ways",
    "handles",
    "world_in_another_thread",
    "forked_data_loader",
    "found",
    "wrong_address",
)
ON_FOUR = (
    *EVERYWHERE,
    "small_buckets",
    "sums",
    "abandoned_sum",
    "streams",
    "uneven_data",
    "staged",
    "communicators",
    "bytes_sent",
    "other_model_on_rank_1",
    "unusual_strides",
    "workers_of_two_ranks",
    "ranks_mapped_by_node",
    "quantized_gradients_follow_their_reference",
    "operations_of_a_step",
)

Results = dict[str, list[Any]]
"""What each rank saw, by check."""


def results(n: int, *checks: str) -> Results:
    reports = launch("mpirun", n, "tests.engines.mpi.worker", checks, timeout=480)
    for name in checks:
        failed = [f"rank {m}: {r[name][1]}" for m, r in enumerate(reports) if not r[name][0]]
        assert not failed, "\n".join([name, *failed])
    return {name: [r[name][1] for r in reports] for name in checks}


@pytest.fixture(scope="module")
def chosen(request: pytest.FixtureRequest) -> list[str]:
    return selected(request, [*ON_TWO, *ON_FOUR])


@pytest.fixture(scope="module")
def four(chosen: list[str]) -> Results:
    return results(4, *(name for name in ON_FOUR if name in chosen))


@pytest.fixture(scope="module")
def two(chosen: list[str]) -> Results:
    return results(2, *(name for name in ON_TWO if name in chosen))


@pytest.fixture(scope="module")
def one(chosen: list[str]) -> Results:
    return results(1, *(name for name in EVERYWHERE if name in chosen))


@pytest.fixture
def job(request: pytest.FixtureRequest, chosen: list[str], n: int) -> Results:
    """The job of n ranks. It names ``chosen``, so that the checks of its tests are selected."""
    return request.getfixturevalue({1: "one", 2: "two", 4: "four"}[n])


# ---------------------------------------------------------------------------- the transport


@pytest.mark.parametrize("n", [1, 2, 4])
@needs("operations")
def test_operations_give_what_stacked_workers_have_in_every_dtype(job: Results, n: int) -> None:
    assert job["operations"] == [[]] * n


@pytest.mark.parametrize(("n", "name"), [(n, name) for n in METHODS for name in METHODS[n]])
@needs("trajectories")
def test_ranks_follow_the_trajectory_of_stacked_workers(job: Results, n: int, name: str) -> None:
    ranks = torch.stack([seen[name] for seen in job["trajectories"]])
    stacked = parity.train_stacked(name, n)
    parity.assert_same(name, ranks, stacked)


@pytest.mark.parametrize("n", [1, 2, 4])
@needs("two_optimizers")
def test_two_optimizers_in_turns_do_what_each_does_alone(job: Results, n: int) -> None:
    for pairs in job["two_optimizers"]:
        assert all(same(in_turns, alone) for in_turns, alone in pairs)


@needs("streams")
def test_streaming_translates_adamw_and_resumes(four: Results) -> None:
    streamed.assert_linear(four["streams"])


@pytest.mark.parametrize(
    "name",
    ["workers_of_two_ranks", "ranks_mapped_by_node", "quantized_gradients_follow_their_reference"],
)
@needs("{name}")
def test_training_follows_a_plain_loop(four: Results, name: str) -> None:
    assert four[name] == [None] * 4  # the ranks assert


@needs("operations_of_a_step")
def test_a_step_of_nodes_gives_mpi_only_its_header_and_payload(four: Results) -> None:
    """The send comes first, or a slow link would carry one direction after the other."""
    for seen in four["operations_of_a_step"]:
        assert seen == {"backward": [], "step": ["Iallgather", "Isend", "Irecv"]}


@needs("bytes_sent")
def test_bytes_are_counted_by_formula(four: Results) -> None:
    for seen in four["bytes_sent"]:
        count = seen["elements"]
        fp32, bf16 = torch.empty(count), torch.empty(count, dtype=torch.bfloat16)
        assert seen["ring float32"] == 2 * 4 * count
        assert seen["ring bfloat16"] == 2 * 2 * count
        assert seen["mean float32"] == all_reduce_bytes(fp32, 4)
        assert seen["mean bfloat16"] == all_reduce_bytes(bf16, 4)


@needs("sums")
def test_a_sum_avoids_the_binomial_tree_and_is_bitwise_identical_to_it(four: Results) -> None:
    assert four["sums"][0] == {
        2: (["Isend", "Irecv"], True),
        3: (["Isend", "Isend", "Irecv", "Irecv"], True),
        4: (["Iallreduce"], True),
    }


@needs("abandoned_sum")
def test_the_buffer_of_a_sum_that_nobody_waits_for_is_not_freed(four: Results) -> None:
    assert four["abandoned_sum"] == [True] * 4


@needs("handles")
def test_transports_come_and_go_without_using_up_communicators(two: Results) -> None:
    assert all(len(handles) < 5 for handles in two["handles"])  # of 100 transports


@needs("communicators")
def test_any_intra_communicator_serves_and_others_are_refused(four: Results) -> None:
    seen = four["communicators"]
    assert [each["members"] for each in seen] == [[2.0, 0.0], [3.0, 1.0]] * 2
    assert [each["repr"] for each in seen] == [
        "MPITransport(rank 1 of 2)",
        "MPITransport(rank 1 of 2)",
        "MPITransport(rank 0 of 2)",
        "MPITransport(rank 0 of 2)",
    ]
    assert seen[0]["null"].startswith("ValueError: rank 0 is not in the communicator")
    assert "comm.Merge()" in seen[0]["inter"]
    assert seen[0]["kind"].startswith("TypeError: comm must be an intra-communicator")
    assert "write bucket_bytes=8 << 20" in seen[0]["bucket_bytes"]
    assert "write timeout=600.0" in seen[0]["timeout"]


@needs("other_model_on_rank_1")
def test_R039_a_model_that_differs_on_one_rank_is_named_on_all_ranks(four: Results) -> None:
    for longer, reordered in four["other_model_on_rank_1"]:
        assert longer.startswith("RankMismatchError: ranks [1] differ from the other 3")
        assert "6 parameters" in longer
        assert "instead of 4 parameters" in longer
        assert reordered.startswith("RankMismatchError: ranks [1] differ from the other 3")
        assert "'parameter #0: shape (2, 4), torch.float32'" in reordered


@needs("small_buckets")
def test_R040_no_message_of_a_model_exceeds_a_bucket_and_none_is_pickled(four: Results) -> None:
    for largest in four["small_buckets"]:
        assert set(largest) == {"Isend", "Irecv", "Iallreduce", "Iallgather", "Ibcast"}
        del largest["Iallgather"]  # what ranks compare
        assert max(largest.values()) <= 1000


@needs("unusual_strides")
def test_R042_parameters_of_any_strides_travel_as_one_flat_buffer(four: Results) -> None:
    for seen in four["unusual_strides"]:
        for did, should, strides_kept in seen:
            assert torch.equal(did, should)
            assert strides_kept


@needs("staged")
def test_R043_without_a_gpu_aware_mpi_data_are_staged_on_the_host(four: Results) -> None:
    told = subprocess.check_output(["ompi_info", "--all", "--parsable"], text=True)
    (line,) = (k for k in told.splitlines() if "mpi_built_with_cuda_support:value" in k)
    for odd, aware in four["staged"]:
        assert odd == []  # through the host memory that stands for a GPU's
        assert aware == line.endswith(":true")


@needs("four_megabytes_both_ways")
def test_R044_both_partners_send_four_megabytes_first(two: Results) -> None:
    assert two["four_megabytes_both_ways"] == [True] * 2


@needs("world_in_another_thread")
def test_R046_user_code_uses_comm_world_in_another_thread_meanwhile(two: Results) -> None:
    for busy, alone, sums in two["world_in_another_thread"]:
        assert torch.equal(busy, alone)
        assert sums == {0 + 1}


@needs("forked_data_loader")
def test_forked_data_loaders_leave_the_communicator_as_it_is(two: Results) -> None:
    for model, models in two["forked_data_loader"]:
        assert all(torch.equal(model, other) for other in models)


# ---------------------------------------------------------------------------- the process


@needs("operations", "hook")
def test_an_uncaught_exception_ends_only_jobs_of_several_ranks(one: Results, four: Results) -> None:
    assert one["hook"] == [(False, True)]
    assert four["hook"] == [(False, True)] * 4  # an earlier check has put it in place


def thread_level(rank: int, level: str) -> Any:
    os.environ["MPI4PY_RC_THREAD_LEVEL"] = level
    from tests.engines.mpi import worker  # which starts MPI

    return worker.thread_level()


@pytest.mark.parametrize("level", ["single", "funneled", "serialized", "multiple"])
def test_R035_no_thread_is_started_and_calls_from_other_threads_follow_the_level(
    level: str,
) -> None:
    (seen,) = run_ranks(1, thread_level, level)
    assert seen["threads started"] == 0
    assert seen["mean"] == [0.0] * 8
    if level in ("single", "funneled"):
        for error in seen["errors"]:
            assert error.startswith(
                f"RuntimeError: MPI was started with MPI_THREAD_{level.upper()}"
            )
    else:
        assert seen["errors"] == ["nothing", "nothing"]


def test_R036_mpi_that_the_user_started_is_used_and_not_ended() -> None:
    for seen in launch("mpirun", 2, "tests.engines.mpi.orders", ["by_user"]):
        assert seen["at first"] == "not started"
        assert "MPI.Init_thread" in seen["error"]
        assert seen["mean"] == [0.5]
        assert seen["after ours"] == "runs"
        assert seen["in the end"] == "ended"


@pytest.mark.horovod
@pytest.mark.parametrize("order", ["mpi4py_horovod_ours", "horovod_ours", "ours_horovod"])
def test_R036_mpi4py_horovod_and_ours_share_mpi_in_any_order(order: str) -> None:
    for rank, seen in enumerate(launch("mpirun", 2, "tests.engines.mpi.orders", [order])):
        assert seen["mean"] == seen["theirs"] == [0.5]
        if order == "mpi4py_horovod_ours":
            assert seen["found"] == f"BesideHorovod(rank {rank} of 2)"
            assert seen["in the end"] == "runs"
            assert seen["again"] == [0.5]
        elif order == "horovod_ours":
            assert seen["after ours"] == "runs"
        else:
            assert seen["after Horovod"] == "runs"
            assert seen["again"] == [0.5]


ENDS = {
    "exit_before_the_users_barrier": (1, "rank 1 has exited, and rank 0 has been blocked for 4 s"),
    "rank_0_works_on_alone": (0, "rank 0 got a result"),
    "no_data_on_rank_1": (1, "FileNotFoundError: no data"),
    "status_on_rank_1": (85, "rank 1 of the job has exited"),
    "exit_inside_a_node": (85, "rank 1 does not answer rank 0"),
    "status_after_the_other_has_ended": (85, ""),
    "system_exit_on_rank_1": (85, "rank 1 of the job has exited"),
}
"""Jobs of two ranks, with their status and a part of their output."""


@pytest.fixture(scope="module")
def failed(request: pytest.FixtureRequest) -> dict[str, Any]:
    of_four = ("rank_1_is_lost", "exit_on_rank_1", "all_exit_and_rank_0_is_late")

    def run(name: str) -> Any:
        return launch_loosely("mpirun", 4 if name in of_four else 2, FAILURES, [name], timeout=180)

    names = [*of_four, *ENDS, "raise_on_rank_1", "rank_0_polls_late"]
    return side_by_side(run, selected(request, names))


@needs("all_exit_and_rank_0_is_late")
def test_an_orderly_exit_lets_all_ranks_finish_and_keeps_its_status(failed: dict[str, Any]) -> None:
    job = failed["all_exit_and_rank_0_is_late"].result()
    assert (job.status, job.reports) == (85, ["saved"] * 4), job.output


@needs("raise_on_rank_1")
def test_R038_an_exception_on_one_rank_ends_the_job_with_its_traceback(
    failed: dict[str, Any],
) -> None:
    # The other would wait for an hour; the job ends because rank 1 ends it.
    job = failed["raise_on_rank_1"].result()
    assert job.status != 0
    assert "KeyError: 'on purpose'" in job.output
    assert "in raise_on_rank_1" in job.output
    assert "the user's hook ran" in job.output
    assert job.reports[1] == 2
    assert all(step <= 2 for step in job.reports)


@pytest.mark.parametrize("name", ENDS)
@needs("{name}")
def test_the_job_ends_with_the_status_of_the_rank_that_failed_first(
    failed: dict[str, Any], name: str
) -> None:
    job, (status, told) = failed[name].result(), ENDS[name]
    assert job.status == status, job.output
    assert told in job.output


def test_a_child_process_such_as_a_data_loaders_starts_no_mpi() -> None:
    error = error_of(
        "from consensus_opt.backends.mpi.runtime import MPI; assert not MPI.Is_initialized()"
    )
    assert error == "nothing"


@pytest.fixture(scope="module")
def without_rank_1(failed: dict[str, Any]) -> list[Any]:
    """What each rank saw where rank 1 parts from the others and falls silent."""
    job = failed["rank_1_is_lost"].result()
    assert None not in job.reports, job.output
    return job.reports


@needs("rank_1_is_lost")
def test_R038_a_silent_rank_is_named_by_all_others_in_every_call(without_rank_1: list[Any]) -> None:
    for rank in (0, 2, 3):
        for call in ("exchange", "mean", "construction"):
            ranks, text = without_rank_1[rank][call]
            assert ranks == (1,)
            assert text.startswith(f"rank 1 does not answer rank {rank}: ")


@needs("exit_on_rank_1")
def test_a_rank_that_exits_without_a_word_is_named_by_all_others(failed: dict[str, Any]) -> None:
    job = failed["exit_on_rank_1"].result()
    for rank in (0, 2, 3):
        ranks, text = job.reports[rank]["step"]
        assert ranks == (1,), text
        assert f"rank 1 does not answer rank {rank}: " in text


@needs("rank_0_polls_late")
def test_a_call_whose_messages_have_arrived_does_not_fail(failed: dict[str, Any]) -> None:
    job = failed["rank_0_polls_late"].result()
    assert job.reports == [2.0, 1.0], job.output


@needs("rank_1_is_lost")
def test_R003_R132_ranks_that_part_are_named_with_what_to_do(without_rank_1: list[Any]) -> None:
    for rank, seen in enumerate(without_rank_1):
        assert "rank 0: step(), rank 1: synchronize()" in seen["skipped"]
        text, seconds = seen["mismatch"]
        assert "rank 1" in text
        assert "has other parameters or another method than rank" in text
        assert seconds < 30  # the timeout is 60, and rank 3 is no neighbour of rank 1
        kind, text = seen["left"]
        if rank != 1:
            assert kind == "PeerError"
            assert "rank 1 does not answer" in text
            assert "'with optimizer.join():' around the loop" in text


@needs("uneven_data")
def test_R130_ranks_go_on_without_those_that_ended_and_stop_with_the_first(four: Results) -> None:
    batches = uneven.BATCHES["all at different steps"]
    for name in ("local_sgd_2", "ring", "one_peer"):
        uneven.assert_as_by_hand([seen[name] for seen in four["uneven_data"]], name, batches)
    assert [seen["stop"] for seen in four["uneven_data"]] == [[(3, 3), (3, 6)]] * 4


@needs("found")
def test_R047_under_mpirun_the_transport_and_torch_distributed_are_found(two: Results) -> None:
    for rank, seen in enumerate(two["found"]):
        assert seen["mpirun"] == f"MPITransport(rank {rank} of 2)"
        assert seen["both"] == f"TorchTransport(rank {rank} of 2)"
        assert seen["sum"] == "1.0"


@needs("found")
def test_backends_that_disagree_are_both_named(two: Results) -> None:
    for rank, seen in enumerate(two["found"]):
        assert seen["alone in torch"] == (
            "RuntimeError: torch.distributed says that this is rank 0 of 1, and MPI that it is "
            f"rank {rank} of 2; choose the backend: pass "
            "transport=TorchTransport() or transport=MPITransport()"
        )


@needs("wrong_address")
def test_R048_a_wrong_address_is_named_with_rank_and_size(two: Results) -> None:
    assert two["wrong_address"][1].startswith(
        "PeerError: rank 1 of 2 did not meet the others at 127.0.0.1:9 within 2 s"
    )


def test_without_mpi4py_the_error_says_what_to_install() -> None:
    error = error_of(
        "import sys; sys.modules['mpi4py'] = None\n"
        "import consensus_opt.backends.detect as found\n"
        "assert found.find_transport(1.0).size == 1\n"
        "import os; os.environ.update(OMPI_COMM_WORLD_RANK='0', OMPI_COMM_WORLD_SIZE='2')\n"
        "found.find_transport(1.0)"
    )
    assert error.startswith(
        "ImportError: mpirun of Open MPI started 2 processes (OMPI_COMM_WORLD_SIZE)"
    )
    assert "apt install openmpi-bin libopenmpi-dev && pip install mpi4py" in error


def test_a_launcher_of_another_mpi_than_mpi4pys_is_refused() -> None:
    # As under the other MPI's launcher: its variables are set, and this process is MPI's only one.
    error = error_of(
        "import os; os.environ.update(PMI_RANK='0', PMI_SIZE='2')\n"
        "from mpi4py import MPI\n"  # which ours does not start in a child process
        "import consensus_opt.backends.detect as found\n"
        "found.find_transport(1.0)"
    )
    assert "started 2 processes (PMI_SIZE), and mpi4py sees only this one" in error
    assert "pip install --no-binary mpi4py mpi4py" in error
