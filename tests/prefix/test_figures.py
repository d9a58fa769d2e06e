"""What an unedited job prints is true, and it leaves what the papers' figures need."""

import io
import json
import re
import time
import warnings
from contextlib import redirect_stderr
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector

from consensus_opt import checkpoint
from consensus_opt.cli import main
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from consensus_opt.worker.log import run_log
from consensus_opt.worker.log.wording import size_of
from tests.prefix.test_local_steps import (
    MODEL_BYTES,
    STEPS,
    adam,
    hidden,
    loss_of,
    network,
    options,
    train,
)
from tests.support.harness import run_ranks
from tests.unit.cli.report.records import said

DPPF = "dppf(2, alpha=0.5, lam=0.1)"


def with_paths(text: str, **paths: Path) -> str:
    given = (f"{name.replace('_', '-')}={bytes(path).hex()}" for name, path in paths.items())
    return ",".join([text, *given])


def summaries() -> str:
    """Return what the end of the process would print."""
    with redirect_stderr(io.StringIO()) as printed:
        run_log.summarize_all()
    return printed.getvalue()


def keep_workers(rank: int, folder: Path) -> dict[str, Any]:
    paths = {"keep_workers": folder / "workers", "records": folder / "run.jsonl"}
    job = patches.start(with_paths(options(DPPF), **paths))
    ddp = DDP(network())
    optimizer = adam(ddp)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=2)
    losses = []
    for step in range(STEPS):
        optimizer.zero_grad()
        losses.append((loss := loss_of(ddp, step)).item())
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()

    (folder / "file").touch()
    job.configure(Options.parse(with_paths(options(DPPF), keep_workers=folder / "file" / "full")))
    other = DDP(network())
    with redirect_stderr(io.StringIO()) as printed:
        train(other, adam(other))
    return {"mean": ddp.module.state_dict(), "losses": losses, "failure": printed.getvalue()}


def test_dppf_keeps_its_workers_and_records_the_unscaled_loss(tmp_path: Path) -> None:
    first, second = run_ranks(2, keep_workers, tmp_path)
    workers = checkpoint.members(tmp_path / "workers")
    for name in "0.weight", "1.running_mean":
        one, other = (each[name] for each in workers)
        assert (one - other).norm() > 1e-3
        torch.testing.assert_close((one + other) / 2, first["mean"][name])

    records = list(map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines()))
    expected = [fmean(first["losses"][step - 2 : step]) for step in (4, 6, 8)]
    assert [each["loss"] for each in records[1:]] == pytest.approx(expected)
    assert all("could not write" in each["failure"] for each in (first, second))


def keep_sharded_workers(rank: int, folder: Path) -> torch.Tensor:
    patches.start(with_paths(options(DPPF, size=2), keep_workers=folder))
    torch.manual_seed(0)
    model = fully_shard(nn.Sequential(nn.Linear(16, 5), nn.Tanh(), nn.Linear(5, 16)))
    train(model, adam(model))
    return parameters_to_vector(each.full_tensor() for each in model.parameters()).detach()


def test_sharded_workers_are_kept_whole(tmp_path: Path) -> None:
    mean, *_ = run_ranks(4, keep_sharded_workers, tmp_path)
    one, other = (parameters_to_vector(each.values()) for each in checkpoint.members(tmp_path))
    assert (one - other).norm() > 1e-3
    torch.testing.assert_close((one + other) / 2, mean)


def test_identical_workers_cannot_be_kept(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--keep-workers", "workers", "--", "no such program"]) == 2
    assert "add --method dppf" in capsys.readouterr().err


def two_optimizers(rank: int, records: Path) -> str:
    """Rank 0 waits for rank 1: in the second optimizer's rounds, and in the script's call."""
    patches.start(with_paths(options("local_sgd(1)"), records=records))
    models = [DDP(network()) for _ in range(2)]
    optimizers = list(map(adam, models))
    for step in range(STEPS):
        for model, optimizer in zip(models, optimizers, strict=True):
            train(model, optimizer, steps=range(step, step + 1))
            time.sleep(0.02 * rank)
        dist.all_reduce(torch.zeros(1))
    return summaries()


def test_two_optimizers_get_one_summary_whose_waiting_is_that_of_the_report(tmp_path: Path) -> None:
    log, of_rank_1 = run_ranks(2, two_optimizers, tmp_path / "run.jsonl")
    assert not of_rank_1
    ending, times, link, _ = log.splitlines()[:4]
    assert log.count("Time: ") == 1
    assert f"Training with 2 optimizers ended at step {STEPS}." in ending
    assert f"of DDP's {size_of(2 * STEPS * MODEL_BYTES)}" in link

    report = said(tmp_path / "run.jsonl")
    (share,) = re.findall(r"of which (\S+) was waiting", times)
    assert f"Waiting took {share} of the time" in report
    in_script = re.compile(r"script's own collective calls waited for \S+")
    assert in_script.findall(report) == in_script.findall(times)

    first, second = (
        list(map(json.loads, (tmp_path / name).read_text().splitlines()))
        for name in ("run.jsonl", "run_1.jsonl")
    )
    for own, of_other in zip(first[1:], second, strict=False):
        assert own["script_seconds"] > 0
        parts = own["wait_seconds"], own["script_seconds"], of_other["wait_seconds"]
        assert own["idle_seconds"] == pytest.approx(sum(parts))


def equal_gradients(rank: int) -> list[tuple[dict[str, float], list[str]]]:
    """The workers read the same batches and reduce their loss; then they reduce gradients too."""
    patches.start(options("local_sgd(2)"))
    found = []
    for averages in False, True:
        ddp = DDP(network(), broadcast_buffers=False)  # these would be the script's bytes too
        optimizer = adam(ddp)
        torch.manual_seed(0)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for x in torch.randn(STEPS - 1, 8, 16):
                optimizer.zero_grad()
                (loss := ddp(x).square().mean()).backward()
                for each in ddp.parameters() if averages else ():
                    dist.all_reduce(each.grad)
                dist.all_reduce(loss.detach())
                optimizer.step()
        found.append((hidden(optimizer).summary(), [str(each.message) for each in caught]))
    return found


def test_equal_gradients_get_an_early_warning_and_count_only_if_they_were_sent() -> None:
    (same, told), (averaged, _) = run_ranks(2, equal_gradients)[0]
    assert sum("read the same batches" in text for text in told) == 1
    assert same["gradient_bytes"] <= 4 * STEPS  # at most the losses
    assert averaged["gradient_bytes"] >= (STEPS - 2) * MODEL_BYTES
