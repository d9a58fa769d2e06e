"""``plan --machines``: its verdicts against hand calculations, and its lines as they stand."""

from __future__ import annotations

import json
import re
from dataclasses import replace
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
from consensus_opt.cli.estimates import INT8, STREAMING, Cluster, estimate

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
        (cluster(8), "Use streaming():"),
        (cluster(4, engine="horovod"), "Use streaming():"),
        (cluster(4, engine="mpi"), "Use streaming():"),
        (cluster(0.8, engine="horovod"), "Stay with Horovod's all-reduce, and send gradients in"),
        (cluster(0.25, engine="deepspeed"), "Stay with DeepSpeed's all-reduce: nothing"),
        (cluster(4, nodes=1, engine="mpi"), "Stay with MPI's all-reduce: all ranks"),
    ],
)
def test_the_simplest_fast_option_is_recommended(where: Cluster, verdict: str) -> None:
    shown = advise(where, PARAMS, 1.0)
    (only,) = re.findall(r"^(?:Use|Stay with) .*", shown, re.M)
    assert only.startswith(verdict)
    assert ("DDP" in shown) == (where.engine == "torch")


def test_int8_is_shown_with_its_price_and_not_recommended() -> None:
    assert "3.8 copies" in " ".join(advise(cluster(16), PARAMS, 1.0).split())
    assert "copies" not in advise(cluster(4), PARAMS, 1.0)


@pytest.mark.parametrize(
    ("nodes", "engine", "name", "seconds"),
    [
        (2, "torch", STREAMING, 0.5 + 0.01),
        (4, "torch", STREAMING, 0.75 + 2 * 0.01),
        (128, "torch", STREAMING, 127 * 0.01),  # the header takes longest
        (2, "torch", INT8, 0.25 + 2 * 24 * 0.01),  # 200 MB are 24 buckets
        (2, "mpi", STREAMING, 0.5 + 6 * 0.01),
        (2, "horovod", STREAMING, 0.5 + 3 * 24 * 0.01),
    ],
)
def test_a_round_pays_latency_for_each_message_in_sequence(
    nodes: int, engine: str, name: str, seconds: float
) -> None:
    where = replace(cluster(2, nodes, engine=engine), latency=0.01)
    assert where.round(name, PARAMS) == pytest.approx(seconds)


def test_latency_is_free_while_the_round_fits_into_a_step() -> None:
    near, far, too_far = (
        estimate(replace(cluster(2), latency=latency), PARAMS, 1.0)[2].seconds
        for latency in (0.0, 0.5, 0.75)
    )
    assert (far, too_far) == pytest.approx((near, near + 0.25))


def test_a_second_phase_holds_up_early_collectives_under_nccl() -> None:
    assert "it takes 1.45 s" in " ".join(advise(cluster(2, nodes=4), PARAMS, 1.001).split())
    for where in cluster(4), cluster(2, 4, gpus=1), cluster(2, 4, engine="horovod"):
        assert "FSDP" not in advise(where, PARAMS, 1.0)


def test_workers_gives_one_answer(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", "--workers=16", "--bandwidth=1Gbit", "--step-time=300ms"]) == 0
    assert "streaming" not in capsys.readouterr().out


def test_a_faster_step_is_refused_where_it_costs_more_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert "Use streaming()" in advise(cluster(2.5), PARAMS, 1.0)
    monkeypatch.setattr(estimates, "STEPS", {2: 2.0, 8: 3.0})
    assert "fp16_compress_hook" in advise(cluster(2.5), PARAMS, 1.0)
    assert estimates.steps_to_loss(32) == pytest.approx(4.0)


@pytest.mark.parametrize("engine", ["torch", "mpi"])
def test_the_lines_give_the_method(engine: str) -> None:
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    exec(lines := code(advise(cluster(4, engine=engine), PARAMS, 1.0)), script)
    assert script["optimizer"].method == streaming()
    assert 'replica_size="node"' in lines


def test_the_json_block_gives_the_method() -> None:
    block = json.loads("{" + code(advise(cluster(4, engine="deepspeed"), PARAMS, 1.0)) + "}")
    assert block == {"consensus": {"method": "streaming", "replica_size": "node"}}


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
