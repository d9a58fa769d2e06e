"""``plan --machines``: its verdicts against hand calculations, and its lines as they stand."""

from __future__ import annotations

import json
import re
from textwrap import dedent

import pytest
import torch

from benchmarks.common import store
from benchmarks.race import report
from benchmarks.race.contenders import DDP, FP16, OURS
from benchmarks.race.losses import SHORTER, by_seed, steps_needed
from consensus_opt import streaming
from consensus_opt.cli import estimates, main, units
from consensus_opt.cli.advice import advise
from consensus_opt.cli.estimates import Cluster, estimate

PARAMS = 10**8


def cluster(link: float, nodes: int = 2, gpus: int = 8, engine: str = "torch") -> Cluster:
    """Between two of its nodes, an all-reduce of fp32 gradients takes `link` seconds."""
    return Cluster(nodes, gpus, 4 * PARAMS / link, 0.0, engine)


def code(text: str) -> str:
    return dedent("\n".join(re.findall(r"^    .*", text, re.M)))


@pytest.mark.parametrize(
    ("where", "verdict"),
    [
        (cluster(4, nodes=1), "Stay with DDP: all ranks are on one node"),
        (cluster(0.25), "Stay with DDP: nothing"),
        (cluster(0.8), "Stay with DDP, and send gradients in fp16"),
        (cluster(4), "Use streaming():"),
        (cluster(8), 'Use streaming(compress="int8"):'),
        (cluster(4, engine="horovod"), "Stay with DDP, and send gradients in fp16"),
    ],
)
def test_the_simplest_fast_option_is_recommended(where: Cluster, verdict: str) -> None:
    assert verdict in advise(where, PARAMS, 1.0)


def test_a_faster_step_is_refused_where_it_costs_more_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert "Use streaming()" in advise(cluster(2.5), PARAMS, 1.0)
    monkeypatch.setattr(estimates, "STEPS", {2: 2.0, 8: 3.0})
    assert "fp16_compress_hook" in advise(cluster(2.5), PARAMS, 1.0)
    assert estimates.steps_to_loss(32) == pytest.approx(4.0)


@pytest.mark.parametrize(("link", "options"), [(4, {}), (8, {"compress": "int8"})])
def test_the_lines_and_the_json_block_give_the_method(link: float, options: dict) -> None:
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    exec(lines := code(advise(cluster(link), PARAMS, 1.0)), script)
    assert script["optimizer"].method == streaming(**options)
    assert "replica_size=8" in lines
    block = json.loads("{" + code(advise(cluster(link, engine="deepspeed"), PARAMS, 1.0)) + "}")
    assert block == {"consensus": {"method": "streaming", "replica_size": 8, **options}}


@pytest.mark.parametrize("given", ["", "--gpus 8", "-n 16 --gpus 8", "-n 2 --machines 2"])
def test_workers_and_machines_do_not_mix(given: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(f"plan --bandwidth 1Gbit --step-time 1s {given}".split()) == 2
    assert "--machines 2 --gpus 8" in capsys.readouterr().err


def test_the_size_of_the_model_is_not_guessed(capsys: pytest.CaptureFixture[str]) -> None:
    line = "plan --bandwidth 1Gbit --step-time 1s"
    assert main(f"{line} --machines 2".split()) == 2
    assert "add --params" in capsys.readouterr().err
    assert main(f"{line} --workers 2".split()) == 0, "this form has had a default since 0.1.0"


@pytest.mark.parametrize("link", [0.25, 1, 4])
def test_estimated_steps_take_as_long_as_the_kept_ones(link: float) -> None:
    runs = store.read(report.KEPT)
    kept = [report.step_time(runs, "language_model", name, link) for name in (DDP, FP16, OURS)]
    estimated = [option.seconds for option in estimate(cluster(link), PARAMS, 1.0)[:3]]
    assert estimated == pytest.approx(kept, rel=0.1)


def test_the_price_in_steps_is_that_of_the_worst_kept_task() -> None:
    runs = store.read(report.KEPT)
    worst = max(steps_needed(runs, task, OURS) for task in report.TITLES)
    two, eight, short = (
        by_seed(runs, "language_model", OURS, **other)[3]
        for other in ({}, {"workers": 8}, {"length": SHORTER})
    )
    growth = SHORTER ** ((two - eight) / (short - two))
    assert [*estimates.STEPS.values()] == pytest.approx([worst, worst * growth], abs=0.01)


@pytest.mark.parametrize("given", ["--machines 1000000", "-n 16385", "--machines 2 --gpus 1025"])
def test_a_cluster_beyond_the_limit_is_refused(
    given: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(f"plan --params 1B --bandwidth 1Gbit --step-time 1s {given}".split()) == 2
    assert re.search(r"not in the range \d<=x<=(16384|1024)", capsys.readouterr().err)


def test_steps_beyond_the_measured_workers_are_called_a_guess() -> None:
    assert "guess" not in advise(cluster(4, nodes=8), PARAMS, 1.0)
    assert "guess" in advise(cluster(4, nodes=9), PARAMS, 1.0)


@pytest.mark.parametrize(
    ("seconds", "text"), [(999, "999 s"), (999.9, "16.7 min"), (5400, "1.5 h"), (2.24e6, "622.2 h")]
)
def test_long_times_are_in_minutes_and_hours(seconds: float, text: str) -> None:
    assert units.scaled(seconds, "s") == text
