"""What the comparisons of ``verify`` let pass, also on a device that only calls itself a GPU."""

import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.prefix import command as run_command
from consensus_opt.verify import local_steps, prefix, rows, table
from consensus_opt.verify.engines import Trained
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU, Data, Task, simulate
from tests.support.harness import run_ranks

GPU = torch.device("cuda")
TWO_NODES: Any = SimpleNamespace(rank=0, size=16)


@pytest.fixture(scope="module")
def simulations() -> dict[bool, list[Tensor]]:
    """By whether one block's first scale is rounded the other way, as a GPU might do it."""
    return {}


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch, simulations: dict[bool, list[Tensor]]) -> Any:
    """Run the streaming row's comparison on a simulated training with some damage."""

    def with_other_scale(data: Data, workers: int, step: int, real: Any = Data.of_workers) -> Any:
        gradients = real(data, workers, step)
        if step == 0 and gradients.shape[1:] == (160, 256):
            gradients[0, :4] *= 1 + 2**-6
        return gradients

    def simulated(task: Task, is_rounded: bool) -> list[Tensor]:
        if is_rounded not in simulations:
            with monkeypatch.context() as patch:
                if is_rounded:
                    patch.setattr(Data, "of_workers", with_other_scale)
                simulations[is_rounded] = simulate(task, 2, CPU)
        return simulations[is_rounded]

    def compare(damage: Any, device: torch.device = GPU, is_rounded: bool = False) -> str:
        def train(_: VerifyJob, task: Task) -> Trained:
            layers = [each[:, 0].clone() for each in simulated(task, is_rounded)]
            damage(layers)
            return Trained(layers)

        job = VerifyJob(device, 60, world=TWO_NODES, replica_size=8)
        return local_steps.check(job, train, local_steps.CONTROLLED)

    monkeypatch.setattr(local_steps, "simulate", lambda task, *_: simulated(task, False))
    monkeypatch.setattr(local_steps, "compare_histories", lambda *_: "")  # there is only one rank
    return compare


def test_only_a_gpu_may_round_the_scales_of_a_few_blocks_the_other_way(check: Any) -> None:
    assert check(lambda _: None, GPU, is_rounded=True) == ""
    assert "in layer 0" in check(lambda _: None, CPU, is_rounded=True)


DAMAGES: dict[str, tuple[int, Callable[[Tensor], object]]] = {
    "the small layer never trains": (5, Tensor.zero_),
    "the small layer is a step late": (5, lambda seen: seen[1:].copy_(seen[:-1].clone())),
    "one weight is huge": (2, lambda seen: seen[3, 5].fill_(1e30)),
    "one weight is NaN": (2, lambda seen: seen[3, 5].fill_(torch.nan)),
    "one weight has the other sign": (2, lambda seen: seen[:, 5].neg_()),
    "the last block is a step late": (4, lambda seen: seen[6, -256:].copy_(seen[5, -256:])),
    "a twentieth of one layer is a little off": (1, lambda seen: seen[1:, ::20].add_(0.001)),
}


@pytest.mark.parametrize("name", DAMAGES)
def test_a_gpu_may_not_differ_by_more_than_flipped_signs(check: Any, name: str) -> None:
    layer, damage = DAMAGES[name]
    assert f"in layer {layer}" in check(lambda layers: damage(layers[layer]))


def with_last_bit_of_rank_3(rank: int) -> str:
    def train(job: VerifyJob, task: Task) -> Trained:
        seen = torch.full((3, 5), job.worker + 1.0)
        seen.view(torch.int32)[2, 4] += rank == 3
        return Trained([seen])

    job = replace(VerifyJob(GPU, 60), world=TorchTransport(), replica_size=2)
    return local_steps.check(job, train, local_steps.CONTROLLED)


def test_the_ranks_of_a_node_may_not_differ_in_the_last_bit() -> None:
    fault = "layer 0 differs between rank 3 and the rest of their worker after step 2"
    assert run_ranks(4, with_last_bit_of_rank_3) == [fault] * 4


def test_a_command_that_lacks_its_sitecustomize_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(run_command, "__file__", shutil.copy(run_command.__file__, tmp_path))
    assert "it has no effect on a script" in prefix.check_command(VerifyJob(CPU, 60))


@pytest.mark.parametrize("compiler", [None, "/no/such/cc"])
def test_a_gpu_without_a_c_compiler_does_not_run_the_kernels(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    compiler: str | None,
) -> None:
    monkeypatch.setattr(rows, "find_spec", lambda name: ModuleSpec(name, None))
    monkeypatch.setattr(table, "versions", lambda _: sys.version)
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv(*(("CC", compiler) if compiler else ("PATH", str(tmp_path))))
    assert table.run(VerifyJob(GPU, 60), rows.select(["kernels"]))
    output = capsys.readouterr().out
    assert output.count("Triton finds no C compiler") == 3
    assert "0 passed, 0 failed, 3 not run" in output
