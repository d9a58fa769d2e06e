"""``consensus-opt verify`` passes under each launcher, and finds the faults of ``planted.py``."""

import re
import sys

import pytest
import torch

from benchmarks.common import launchers
from consensus_opt import quantized_gradients
from consensus_opt.verify import rows
from consensus_opt.verify.job import replica_size_for
from consensus_opt.verify.model import CPU, PASSES, Data, Task
from tests.support.thoroughness import long

PATIENT = "--timeout=150"  # on a busy machine ranks start far apart
LAUNCHERS = "torchrun", "deepspeed", "mpirun", "horovodrun"
HOOK = "DDP: quantized_hook"
GOSSIP = "DDP: gossip"
AUTO = "consensus-opt run with auto: DDP"
LOCAL = "consensus-opt run with local SGD: DDP"
NOTICES = "Step 14 averages the workers|With --replica-size|FSDP's replicas have different weights"
"""What the prefix tells every script that trains as those of the last rows do."""


def rows_that(state: str, output: str) -> dict[str, str]:
    """Return the details of the rows in this state, by name; of several reports, the first."""
    return dict(reversed(re.findall(rf"{state}  +(\S.+?)  +(.+)", output)))


def only(*names: str) -> list[str]:
    return [f"--only={name}" for name in names]


def with_fault(fault: str, *options: str) -> str:
    ended = launchers.run("torchrun", 2, "tests.distributed.verify.planted", [fault, *options], 400)
    assert ended.status, ended.output
    return ended.output


@pytest.mark.parametrize(
    ("launcher", "ranks", "names", "passed", "not_run"),
    [
        pytest.param("torchrun", 4, ["DDP", "FSDP2", "MPI"], 17, 7, marks=long),
        pytest.param(
            "deepspeed", 4, ["ZeRO", "DeepSpeed"], 13, 0, marks=[pytest.mark.deepspeed, long]
        ),
        pytest.param("mpirun", 3, ["MPI", HOOK, AUTO], 8, 1, marks=[pytest.mark.mpi, long]),
        pytest.param(
            "horovodrun-gloo", 2, ["Horovod", HOOK], 9, 2, marks=[pytest.mark.horovod, long]
        ),
        ("torchrun", 4, ["FSDP2: local steps", "FSDP2: low"], 2, 0),
        pytest.param("deepspeed", 2, ["ZeRO: local steps"], 1, 0, marks=pytest.mark.deepspeed),
        pytest.param("mpirun", 2, ["MPI: DPPF", "MPI: low"], 2, 0, marks=pytest.mark.mpi),
        pytest.param(
            "horovodrun-gloo", 2, ["Horovod: DPPF", "Horovod: low"], 2, 0, marks=pytest.mark.horovod
        ),
    ],
    ids=[*LAUNCHERS, *(f"{name}-one row" for name in LAUNCHERS)],
)
def test_it_passes_under_each_launcher(
    launcher: str, ranks: int, names: list[str], passed: int, not_run: int
) -> None:
    arguments = ["verify", PATIENT, *only(*names)]
    output = launchers.run(launcher, ranks, "consensus_opt", arguments, 500).checked().output
    assert f"{passed} passed, 0 failed, {not_run} not run" in output
    assert f"ranks in each: {ranks // 2}," in output
    assert re.search(f"Versions on all ranks: .* torch {re.escape(torch.__version__)}", output)
    assert not re.search(f"consensus_opt: (?!{NOTICES})|consensus_opt.*Warning", output), output


def test_a_single_process_runs_what_it_can() -> None:
    line = [sys.executable, "-m", "consensus_opt", "verify", PATIENT]
    output = launchers.execute(line, 400).checked().output
    local = {row.name for row in rows.select(["kernels", "simulation"])}
    on_gpus = "kernels: low-rank gradients"
    local.remove(on_gpus)
    assert rows_that("passed", output).keys() == local
    reasons = rows_that("not run", output)
    assert reasons.keys() == {row.name for row in rows.select([])} - local
    assert reasons.pop(on_gpus) == "only a GPU has them"
    assert all("this process is alone" in reason for reason in reasons.values())


FINDINGS = {
    "wrong_kernel": {
        "kernels: quantized gradients": r"they give another .*seen on rank 1\).* host node1 "
    },
    "overwritten_buffer": {HOOK: "differs from the reference"},
    "other_decoding": {HOOK: "differs between rank 1 and the others after step 1.* host node1 "},
    "lost_residuals": {
        "FSDP2: quantized gradients": "differs from the reference after step 2",
        "consensus-opt run: DDP": "differs from the reference after step 2",
    },
    "wrong_gossip": {GOSSIP: "differ from the simulation"},
    "wrong_formulas": {
        "simulation: controlled streaming": "4 workers: the weights differ from the reference",
        "simulation: DPPF": "differ from the reference after step 2",
    },
    "kept_loss_scale": {"DDP: streaming": "GradScaler: the weights differ from the simulation"},
    "no_common_model": {LOCAL: "the evaluated model differs from the workers' latest mean"},
    "common_error": {GOSSIP: "raised ZeroDivisionError.*seen on all ranks"},
}


@pytest.mark.parametrize("fault", FINDINGS)
def test_a_planted_fault_fails_its_rows_and_the_others_go_on(fault: str) -> None:
    healthy = "DDP: DPPF and local SGD"
    output = with_fault(fault, PATIENT, *only(*FINDINGS[fault], healthy))
    failed = rows_that("failed", output)
    for name, pattern in FINDINGS[fault].items():
        assert re.search(pattern, failed.get(name, "")), output
    assert healthy in rows_that("passed", output), output


def test_a_row_that_hangs_is_named_and_ends_the_job() -> None:
    output = with_fault("hang", "--timeout=20", *only("kernels: one", HOOK, "FSDP2: local"))
    assert "kernels: one-bit messages" in rows_that("passed", output), output
    assert "fp32: it hangs" in rows_that("failed", output)[HOOK]
    assert "The others wait for host node1 (rank 1)" in rows_that("failed", output)[HOOK]
    assert "not run  because that ends the job: FSDP2: local steps" in output


@pytest.mark.parametrize(
    ("fault", "pattern"),
    [
        ("death", r"Dead or stopped: host node1 \(rank 1\)"),
        ("lone_error", "raised ZeroDivisionError.*seen on rank 1"),
    ],
)
def test_a_rank_that_fails_while_the_others_wait_for_it_is_named(fault: str, pattern: str) -> None:
    output = with_fault(fault, PATIENT, *only(HOOK))
    assert re.search(pattern, rows_that("failed", output)[HOOK])


@pytest.mark.parametrize(
    ("nodes", "size"),
    [("ab", 1), ("aaa", 1), ("aaaaaaaa", 4), ("aaabbb", 3), ("abab", 1), ("aabbbb", 1)],
)
def test_a_worker_is_a_node_or_a_part_of_the_only_one(nodes: str, size: int) -> None:
    assert replica_size_for(list(nodes)) == size


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_workers_mean_is_exact_however_a_backend_computes_it(dtype: torch.dtype) -> None:
    for size in {replica_size_for(["a"] * ranks + ["b"] * ranks) for ranks in range(1, 33)}:
        task = Task(quantized_gradients(), dtype, [(100, 100)], 1, size, has_uneven_columns=True)
        data = Data(task, 0, CPU)
        terms = [data.of_pass(r, 0, k).to(dtype) for r in range(size) for k in range(PASSES)]
        (expected,) = data.of_workers(1, 0)
        reciprocal = torch.tensor(1 / size, dtype=dtype)
        assert len(expected.unique()) > 50
        assert torch.equal((sum(terms) * reciprocal).float(), expected)
        assert torch.equal(sum(each * reciprocal for each in reversed(terms)).float(), expected)
