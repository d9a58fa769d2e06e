"""benchmarks.race: its contenders on real ranks, its arithmetic, its page, and `make run`."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace

import pytest
import torch
from matplotlib.image import imread
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim import SGD, AdamW

from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.network import loopback
from benchmarks.quality.optimizers import Muon
from benchmarks.race import __main__ as race
from benchmarks.race import demo, diloco, levels, losses, report, scores, sparse_loco
from benchmarks.race.contenders import (
    DDP,
    DILOCO,
    FP16,
    OURS,
    POWER_SGD,
    RIVALS,
    SPARSE_LOCO,
    Training,
)
from benchmarks.race.muon import MuonWithAdamW
from benchmarks.race.scores import Entrant, Figure
from consensus_opt.simulation import Simulation
from tests.benchmarks.marks import long
from tests.support.harness import run_ranks

TASK = replace(LANGUAGE_MODEL, steps=8, batch=4, inner=torch.optim.SGD, lr=0.1, warm_up=None)
OPTIONS = {
    **{name: {} for name in (DDP, FP16, OURS)},
    POWER_SGD: {"rank": 4},
    SPARSE_LOCO: {"period": 4, "sparsity": 8, "outer_lr": 0.7},
}
close = partial(torch.testing.assert_close, atol=1e-6, rtol=0)


def weights(model: torch.nn.Module) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def trained(name: str, options: dict[str, float]) -> Training:
    training = Training(name, TASK, 1, options)
    list(training.steps())
    training.finish()
    return training


def train_all(rank: int, figure: Path) -> tuple[dict[str, torch.Tensor], list]:
    found = {name: trained(name, options) for name, options in OPTIONS.items()}
    demo.TASK = replace(TASK, held_out=lambda: TASK.draw(16, torch.Generator()))
    demo.compare(3, figure, throttled=False)
    models = {name: weights(training.model) for name, training in found.items()}
    return models, levels.count(found[OURS].records)


def in_one_process(workers: int, after_step=lambda step, models: None) -> torch.Tensor:
    """Return the mean of workers that take plain steps, and meet only in `after_step`."""
    torch.manual_seed(1)
    first = TASK.model()
    models = [deepcopy(first) for _ in range(workers)]
    after_step(0, models)
    for step, batch in enumerate(TASK.batches(1, workers), start=1):
        for model, x, y in zip(models, *batch, strict=True):
            model.zero_grad()
            loss(model(x), y).backward()
            TASK.optimizer(model.parameters()).step()
        after_step(step, models)
    return torch.stack([*map(weights, models)]).mean(0)


def sparse(values: torch.Tensor, kept: int) -> torch.Tensor:
    """What SparseLoCo sends of a vector, block by block."""
    sent = torch.nn.functional.pad(values, (0, -len(values) % 4096))
    for block in sent.split(4096):
        order = block.abs().argsort(descending=True)
        block[order[kept:]] = 0
        large = int((block.abs() > block[order[:kept]].abs().mean()).sum())
        for group in order[:large], order[large:kept]:
            block[group] = block[group].sign() * block[group].abs().mean().bfloat16()
    return sent[: len(values)]


def sparse_loco_by_its_rule() -> torch.Tensor:
    shared, errors = [], [0, 0]

    def after_step(step: int, models: list[torch.nn.Module]) -> None:
        if step == 0:
            shared.append(weights(models[0]))
        elif step % 4 == 0:
            total = [0.95 * errors[m] + shared[-1] - weights(models[m]) for m in range(2)]
            sent = [sparse(each, 512) for each in total]
            errors[:] = [total[m] - sent[m] for m in range(2)]
            shared.append(shared[-1] - 0.7 * sum(sent) / 2)
            for model in models:
                vector_to_parameters(shared[-1].clone(), model.parameters())

    return in_one_process(2, after_step)


def test_contenders_train_as_their_names_say_and_the_demo_draws(tmp_path: Path) -> None:
    (found, counts), other = run_ranks(2, train_all, tmp_path / "demo.png", timeout=300)
    close(found, other[0])
    close(found[DDP], in_one_process(1))
    by_rule = sparse_loco_by_its_rule()  # rounding may swap two values at a block's threshold
    assert found[SPARSE_LOCO].dist(by_rule) < 0.02 * found[DDP].dist(by_rule)
    assert 0 < found[FP16].dist(found[DDP]) < 0.01 * found[POWER_SGD].dist(found[DDP])
    assert counts == other[1]
    assert sum(steps for _, steps in counts) == pytest.approx(TASK.steps, abs=1.5)
    assert imread(tmp_path / "demo.png").std() > 0.05


def train_by_torchft(rank: int) -> torch.Tensor:
    return weights(trained(DILOCO, {"period": 8, "outer_lr": 1.0, "outer_momentum": 1e-9}).model)


@long
@pytest.mark.skipif(bool(diloco.obstacle()), reason=str(diloco.obstacle()))
def test_torchft_averages_one_fragment_after_the_other() -> None:
    means: list[list[torch.Tensor]] = []

    @torch.no_grad()
    def after_step(step: int, models: list[torch.nn.Module]) -> None:
        parts = [diloco.fragments(model.parameters())[(step - 1) // 2] for model in models]
        if step % 2:  # a fragment leaves, and arrives a step later
            means.append([(one + other) / 2 for one, other in zip(*parts, strict=True)])
        for part in parts if step and step % 2 == 0 else ():
            torch._foreach_lerp_(list(part), means[-1], 1 - diloco.MIXING)

    close(run_ranks(2, train_by_torchft, timeout=300)[0], in_one_process(2, after_step))


@pytest.mark.parametrize("kept", [128, 512])
def test_a_sparse_message_holds_the_largest_values_in_a_byte_each(kept: int) -> None:
    blocks = torch.randn(3, 4096, generator=torch.Generator().manual_seed(0))
    blocks[1, 64:192] *= 100  # whole rows
    blocks[2] = 0
    message = sparse_loco.encode(blocks, kept)
    assert (message.dtype, message.shape) == (torch.uint8, (3, 4 + 64 + kept))
    arrived = torch.zeros_like(blocks).scatter_(1, *sparse_loco.decode(message))
    close(arrived.flatten(), sparse(blocks.flatten(), kept))


def test_the_language_model_does_not_see_what_it_predicts() -> None:
    model, text = TASK.model(), torch.zeros(2, 32, dtype=torch.long)
    text[1, 20] = 1
    first, second = model(text)
    close(first[:20], second[:20])
    assert not first[21].allclose(second[21])


def planned(price: float) -> list[store.Run]:
    """Follow the plan where PowerSGD of rank r needs `price` ** (4 / r) times DDP's steps."""
    runs: list[store.Run] = []
    for name, rate in ((DDP, 0.2), (POWER_SGD, 0.4)):
        for run in losses.plan(runs, "resnet", name, 2, losses.SEEDS[0], 3):
            steps = run["length"] / price ** (4 / run["variant"].get("rank", math.inf))
            found = run["seed"] - math.log(steps) + math.log(run["settings"]["lr"] / rate) ** 2
            runs.append({**run, "loss": found, "accuracy": 0.5})
    return runs


def timing(name: str, seconds: float, **variant: float) -> store.Run:
    where = {"task": "resnet", "workers": 2, "link": 4, "alone": 2, "bytes": seconds}
    return {**where, "name": name, "variant": variant, "seconds": seconds}


@pytest.mark.parametrize(
    ("price", "steps"), [(1.2, "1.20"), (3, "3.00"), (0.8, "1.00"), (5, "> 4.00")]
)
def test_the_plan_finds_rate_and_steps_of_a_known_law(price: float, steps: str) -> None:
    runs = planned(price)
    assert losses.best_settings(runs, "resnet", POWER_SGD)["lr"] == 0.4
    assert str(Entrant(runs, "resnet", 2, POWER_SGD, {"rank": 4}).steps()) == steps


@pytest.mark.parametrize("task", losses.TRIES)
def test_ddp_and_each_rival_get_as_many_different_tries(task: str) -> None:
    runs: list[store.Run] = []
    for name in (DDP, POWER_SGD, DILOCO, SPARSE_LOCO):
        for run in losses.tries(runs, task, name):
            assert not store.select(runs, **run)
            runs.append({**run, "loss": -len(runs)})
        assert len(store.select(runs, name=name)) == losses.TRIES[task][0]


def test_a_rival_counts_with_its_best_variant_and_what_is_missing_shows() -> None:
    runs = [*planned(1.2), timing(DDP, 10), timing(POWER_SGD, 5, rank=4)]
    runs += [timing(POWER_SGD, 9, rank=16), timing(POWER_SGD, 4, rank=1)]
    assert scores.best_time(runs, "resnet", 2, POWER_SGD, 4) == pytest.approx(Figure(0.6))
    assert scores.best_time(runs, "resnet", 8, POWER_SGD, 4) is None
    assert scores.best_rival(runs, "resnet", 2, 4) is None
    (times,), *_ = report.tables(runs).values()
    assert "| ResNet, 2 workers | 4 | not run | not run | 1.7 | not run |" in times


def test_a_step_between_two_levels_is_divided_between_them() -> None:
    rounds = [(0.01, False), (0.3, False), (0.5, False), (0.65, True), (3, True), (4, True)]
    records = [SimpleNamespace(bits=bits, is_awaited=wait) for bits, wait in rounds]
    found = [(*level.values(), steps) for level, steps in levels.count(records)]
    assert found[:3] == [(1 / 16, False, 1), (1 / 4, False, 0.8), (1 / 2, False, 1.2)]
    assert found[3:] == [(0.3, True, 0.5), (1, True, 0.5), (2, True, 0.5), (4, True, 1.5)]


@pytest.mark.parametrize(
    ("inner", "bits", "wait"),
    [(AdamW, 0.25, False), (AdamW, 1, True), (AdamW, 2, True), (SGD, 0.3, True), (SGD, 2, True)],
)
def test_a_pinned_level_sends_its_bits_in_one_exchange(
    inner: type, bits: float, wait: bool
) -> None:
    records, method = [], levels.pinned(bits, wait)
    optimizer = partial(inner, lr=1e-3)
    workers = Simulation(TASK.model(), 2, method, optimizer, telemetry=records.append, loss=loss)
    for x, y in replace(TASK, steps=16).batches(0, 2):
        workers.step(x, y)
    assert {(each.exchanges, each.is_awaited) for each in records[4:]} == {(1, wait)}
    assert fmean(each.bits for each in records[4:]) == pytest.approx(bits, rel=0.15)


def test_muon_has_the_hidden_matrices_and_adamw_the_rest() -> None:
    model, twin = (deepcopy(each) for each in [TASK.model()] * 2)
    matrices = [each for each in twin.layers.parameters() if each.dim() == 2]
    rest = [each for each in twin.parameters() if each not in set(matrices)]
    both = MuonWithAdamW(model.parameters(), 1.0)
    for group in both.param_groups:  # as a scheduler does
        group["lr"] *= 0.02
    apart = Muon(matrices, 0.02), AdamW(rest, 0.01, (0.9, 0.95), weight_decay=0.1, fused=True)
    for (x,), (y,) in replace(TASK, steps=2).batches(0, 1):
        for each in model, twin:
            loss(each(x), y).backward()
        for optimizer in both, *apart:
            optimizer.step()
    close(weights(model), weights(twin))


def test_the_step_of_a_controlled_training_is_the_mean_over_its_levels() -> None:
    waited, hidden = {"bits": 2, "wait": True}, {"bits": 0.5, "wait": False}
    own = {"task": "resnet", "name": OURS, "workers": 2, "variant": {}, "seed": 3, "length": 1}
    runs = [{**own, "levels": [[waited, 10], [hidden, 30]]}, timing(OURS, 2, **hidden)]
    assert Entrant(runs, "resnet", 2, OURS).step_time(4) is None
    runs.append(timing(OURS, 10, **waited))
    assert Entrant(runs, "resnet", 2, OURS).step_time(4) == (10 * 5 + 30 * 1) / 40


def test_timings_are_made_once_unless_they_are_wanted_anew(tmp_path: Path) -> None:
    store.write(file := tmp_path / "race.json", [timing(DDP, 10)])
    line = [f"--json={file}", "--kept", "--tasks=resnet", "--workers=2", "--links=4"]
    for more, names in ([], [FP16]), (["--time-anew"], [DDP, FP16]):
        ((*_, entries),) = race.missing_timings(race.parse([*line, *more]), [DDP, FP16])
        assert [name for name, _ in entries] == names
    race.keep_timings(file, [timing(DDP, 8), timing(FP16, 4)])
    assert [run["seconds"] for run in store.read(file)] == [8, 4]


def test_missing_images_are_named_before_any_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("CIFAR10", raising=False)
    with pytest.raises(SystemExit):
        race.main([f"--json={tmp_path / 'race.json'}", "--methods", *RIVALS[:3]])
    assert "set CIFAR10 to" in capsys.readouterr().err


def test_the_page_has_the_tables_of_the_kept_runs(capsys: pytest.CaptureFixture[str]) -> None:
    assert race.main([f"--json={report.KEPT}", "--kept"]) == 0
    tables = [part for part in capsys.readouterr().out.split("\n\n") if part.startswith("|")]
    page = (ROOT / "docs" / "speed.md").read_text()
    assert [table in page for table in tables[:2]] == [True, True]


@pytest.mark.parametrize(("ours", "verdict"), [(3.9, "ahead"), (4.1, "level"), (6.3, "behind")])
def test_only_a_quarter_of_the_time_decides_a_race(
    ours: float, verdict: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scores, "best_time", lambda *race: Figure(ours if OURS in race else 5))
    assert scores.verdict([], "resnet", 2, 4) == verdict


def test_the_demo_says_what_it_estimates() -> None:
    runs = [{"name": DDP, "seconds": [3.0], "measured": 1.0, "losses": [2.0]}]
    cells = {column.header: [*column.cells] for column in demo.table(runs, 8, False).columns}
    assert (cells["seconds, no link"], cells["with link (estimated)"]) == (["1.0"], ["3.0"])


THROTTLE = """
import os, sys
from benchmarks.network import loopback
if reason := loopback.enter(sys.orig_argv):
    sys.exit(reason)
loopback.limit(1e6)
os.system("readlink /proc/self/ns/net; PATH=$PATH:/usr/sbin tc qdisc show dev lo")
"""


def test_the_demo_throttles_a_network_of_its_own() -> None:
    line = [sys.executable, "-c", THROTTLE]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=60)
    if done.stderr.startswith("it takes"):
        pytest.skip(done.stderr)
    assert "rate 16Mbit" in done.stdout, done.stderr
    assert os.readlink("/proc/self/ns/net") not in done.stdout


def test_without_unshare_the_reason_is_returned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/absent")
    assert "unshare" in loopback.enter(["false"])
