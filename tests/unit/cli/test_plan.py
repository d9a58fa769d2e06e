"""``plan --nodes``: its verdicts against hand calculations, and its lines as they stand."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from textwrap import dedent

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.common.shapes import values
from benchmarks.nodes.gradients import JOBS
from benchmarks.nodes.pace import SECONDS
from benchmarks.real_size import predictions, report
from benchmarks.step_cost import __main__ as step_cost
from benchmarks.step_cost.models import MODELS
from consensus_opt import Method, controlled_streaming, quantized_gradients
from consensus_opt._auto import estimates, prices
from consensus_opt._auto.estimates import QUANTIZED, Cluster, choose, estimate
from consensus_opt._auto.option import Option
from consensus_opt._auto.prices import Price
from consensus_opt._prefix.options import read_method
from consensus_opt.cli import main, units
from consensus_opt.cli.advice import advise

PARAMS = 10**8
RACED = 10**6
"""About the parameters of the model that ran under each launcher."""
ZERO = {"engine": "deepspeed", "is_sharded": True}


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
        (cluster(2), "Use quantized_gradients():"),
        (cluster(4), "Use quantized_gradients():"),
        (cluster(10), "Use controlled_streaming():"),
        (cluster(48), "Use controlled_streaming("),
        (cluster(4, engine="horovod"), "Use quantized_gradients():"),
        (cluster(0.25, engine="mpi"), "Use quantized_gradients():"),
        (cluster(10, engine="horovod"), "Use controlled_streaming():"),
        (cluster(10, engine="mpi"), "Use controlled_streaming():"),
        (cluster(4, engine="deepspeed"), "Use quantized_gradients():"),
        (replace(cluster(4), **ZERO), "Use quantized_gradients():"),
        (replace(cluster(10), **ZERO), "Use controlled_streaming():"),
        (cluster(0.8, engine="horovod"), "Stay with Horovod's all-reduce, and send gradients in"),
        (cluster(0.25, engine="deepspeed"), "Use quantized_gradients():"),
        (cluster(0.1, engine="deepspeed"), "Stay with DeepSpeed's all-reduce: nothing"),
        (cluster(4, nodes=1, engine="mpi"), "Stay with MPI's all-reduce: all ranks"),
    ],
)
def test_the_simplest_fast_option_is_recommended(where: Cluster, verdict: str) -> None:
    shown = advise(where, PARAMS, 1.0)
    (only,) = re.findall(r"^(?:Use|Stay with) .*", shown, re.M)
    assert only.startswith(verdict)
    assert ("DDP" in shown) == (where.engine == "torch")


@pytest.mark.parametrize(
    ("nodes", "job", "transfer", "latencies"),
    [
        (2, {}, 1, 1),
        (4, {}, 1.5, 2),
        (2, {"is_sharded": True}, 1, 1),
        (4, {"is_sharded": True}, 1.5, 4),
        (4, {"engine": "mpi"}, 1.5, 6),
        (2, {"engine": "horovod"}, 1, 2),
        (2, {"engine": "horovod", "through_horovod": True}, 1, 16),
    ],
)
def test_an_exchange_pays_latency_for_each_message_in_sequence(
    nodes: int, job: dict, transfer: float, latencies: int
) -> None:
    where = replace(cluster(32, nodes), latency=0.1, **job)
    expected = 1.06 * transfer + 0.1 * latencies
    assert where.exchange(PARAMS) == pytest.approx(expected, abs=0.015)


def priced(monkeypatch: pytest.MonkeyPatch, by_tolerance: dict[float, Price]) -> None:
    monkeypatch.setitem(prices.PRICES, "Adam", dict.fromkeys(prices.WORKERS, by_tolerance))
    monkeypatch.setattr(prices, "STEPS_FOR_GAP", 1000)  # low-rank messages do not compete
    monkeypatch.setattr(prices, "without_blocking", lambda price: price)  # nor does that option,
    monkeypatch.setattr(estimates, "LEAST_SIGNS", 1)  # with or without a budget


def said(where: Cluster, optimizer: str | None = None) -> str:
    return " ".join(advise(where, PARAMS, 1.0, optimizer).split())


def test_latency_is_free_in_the_background_and_paid_once_by_a_step_that_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    priced(monkeypatch, {1: Price(0, 1, 0, 1, 4), 2: Price(0, 1, 0, 1, 1), 3: Price(0, 1, 1, 0, 0)})
    near, far = (estimate(replace(cluster(8), latency=each), PARAMS, 1.0) for each in (0.0, 0.1))
    added = [after.seconds - before.seconds for before, after in zip(near, far, strict=True)]
    assert added[3:6] == pytest.approx([0.1, 0.1, 0])


def test_no_round_is_shorter_than_the_round_trip() -> None:
    where = replace(cluster(10), latency=2.0)
    *others, long_rounds = estimate(where, PARAMS, 1.0, max_gap=0.3)
    assert min(option.seconds for option in others) > 4
    assert long_rounds.seconds * float(long_rounds.arguments["round_trip"]) > 4
    assert re.search(r"Accuracy makes the job wait: auto\(max_gap=0.\d+\) would save", said(where))
    assert "round trip of 4 s, each step takes at least 4" in said(where, "muon")
    horovod = replace(where, latency=0.1, engine="horovod")
    assert "takes at least 1.61 s" in said(replace(horovod, through_horovod=True))
    assert "round trip" not in said(horovod)
    assert "round trip" not in said(replace(where, latency=0.4))


TRADE = {1: Price(0, 1, 0, 1, 1), 2: Price(0.02, 1.3, 0.25, 0, 0)}
"""By default each step waits for link / 30 steps; with the tolerance none does."""


def test_waiting_is_bought_only_where_it_pays(monkeypatch: pytest.MonkeyPatch) -> None:
    priced(monkeypatch, TRADE)
    assert "Use controlled_streaming():" in said(cluster(10))
    assert "reached the baseline's loss" in said(cluster(10))
    assert "Use controlled_streaming(tolerance=2):" in said(cluster(48))
    assert "0.020 above the baseline's loss, which corresponds to about 30%" in said(cluster(48))


def test_a_link_with_room_gets_a_lower_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    priced(monkeypatch, {1: Price(0.02, 1.05, 0.25, 0, 0, 1.5), 0.5: Price(0, 1, 1, 0, 0)})
    assert "Use controlled_streaming(tolerance=0.5):" in said(cluster(10))
    assert "Use controlled_streaming():" in (slow := said(cluster(48)))
    assert re.search(r"105% \d+% \+0.020 .* 1.5 points below", slow)


@pytest.mark.parametrize("is_elastic", [False, True])
@pytest.mark.parametrize(
    ("nodes", "link", "arguments"), [(2, 16, "max_exchanges=0"), (4, 16, ""), (4, 200, "")]
)
def test_sgd_gets_no_higher_tolerance_and_is_told_the_cost(
    nodes: int, link: int, arguments: str, is_elastic: bool
) -> None:
    shown = said(replace(cluster(link, nodes), is_elastic=is_elastic), "sgd")
    assert f"Use controlled_streaming({arguments}):" in shown
    assert ("If you cannot risk that, use quantized_gradients()" in shown) != is_elastic
    assert f" {prices.PRICES['SGD'][prices.measured_as(nodes)][1].points:.1f} points below" in shown


@pytest.mark.parametrize(("nodes", "link", "share"), [(2, 300, 1 / 16), (4, 80, 0.177)])
def test_a_far_link_gets_low_rank_messages_with_adam(nodes: int, link: int, share: float) -> None:
    method = controlled_streaming(compress="low_rank", max_bytes="link", min_share=share)
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}
    exec(code(advise(cluster(link, nodes), PARAMS, 1.0)), script)
    assert script["optimizer"].method == method
    block = json.loads("{" + code(advise(cluster(link, nodes, 8, "deepspeed"), PARAMS, 1.0)) + "}")
    assert {"compress": "low_rank", "min_share": share}.items() <= block["consensus"].items()
    assert estimate(cluster(link, nodes), PARAMS, 1.0)[-1].seconds == pytest.approx(1, abs=0.02)
    assert "low_rank" not in said(cluster(link, nodes), "muon") + said(cluster(10, nodes))
    assert ("low_rank" in said(cluster(link, nodes), "sgd")) == (nodes == 2)


def test_lars_never_streams() -> None:
    shown = said(cluster(48), "LARS")
    assert "Use quantized_gradients():" in shown
    assert shown.count("controlled_streaming") == 1
    assert "controlled_streaming() is left out: with LARS" in shown
    assert "Stay with DDP, and send" in said(replace(cluster(48), is_elastic=True), "LARS")


def in_4_bits(runs: int) -> float:
    """Return the share of fp32's bytes. A layer has 12 * 832^2 values in 7 * 832 columns."""
    return 34 / 256 * (1 + runs * 7 / (12 * 832))


@pytest.mark.parametrize(
    ("nodes", "link", "job", "added"),
    [
        (2, 3, {}, 3 * in_4_bits(8) / 12),
        (2, 16, {}, 16 * in_4_bits(8) - 0.5),
        (4, 16, {}, 1.5 * 16 * in_4_bits(32) - 0.5),
        (4, 16, {"is_sharded": True}, 1.5 * 16 * in_4_bits(32) - 0.5),
        (2, 3, {"engine": "deepspeed"}, 3 * in_4_bits(8) / 12),
        (2, 3, ZERO, 3 * in_4_bits(8) / 12),
        (2, 16, {"engine": "mpi"}, 16 * in_4_bits(8) - 0.5 + 0.005),
    ],
)
def test_the_backward_pass_hides_quantized_gradients_but_for_the_last_bucket(
    nodes: int, link: float, job: dict, added: float
) -> None:
    seconds = replace(cluster(link, nodes), **job).quantized(PARAMS, 1.0)
    assert seconds == pytest.approx(1 + added, abs=0.001)


@pytest.mark.parametrize(
    ("nodes", "job", "latencies"),
    [
        (2, {}, 16),
        (4, {}, 2 * 16),
        (4, {"is_sharded": True}, 2 * 12),
        (2, {"engine": "deepspeed"}, 16),
        (2, {"engine": "mpi"}, 2 * 2),
        (4, {"engine": "horovod"}, 3 * 2),
        (4, {"engine": "horovod", "through_horovod": True}, 3 * (2 + 12)),
    ],
)
def test_only_nccl_pays_the_latency_of_each_quantized_bucket(
    nodes: int, job: dict, latencies: int
) -> None:
    near, far = (replace(cluster(16, nodes), latency=each, **job) for each in (0.0, 0.01))
    added = far.quantized(PARAMS, 1.0) - near.quantized(PARAMS, 1.0)
    assert added == pytest.approx(0.01 * latencies)


@pytest.mark.parametrize(
    ("fp16", "quantized", "streaming", "chosen"),
    [
        (2.0, 1.04, 1.0, QUANTIZED),
        (2.0, 1.06, 1.0, "streaming"),
        (1.08, 1.06, 1.0, "streaming"),
        (1.1, 1.04, 1.0, "fp16"),
        (1.2, 1.04, 1.0, QUANTIZED),
        (1.2, 1.0, 1.1, QUANTIZED),
    ],
)
def test_an_option_that_costs_accuracy_needs_a_lead_of_a_twentieth(
    fp16: float, quantized: float, streaming: float, chosen: str
) -> None:
    found = [Option("DDP", 4, 1), Option("fp16", fp16, 1), Option(QUANTIZED, quantized, 1)]
    assert choose([*found, Option("streaming", streaming, 1, tolerance=1)]).name == chosen


def test_a_slower_choice_is_explained_and_claims_no_measured_loss() -> None:
    assert "Accuracy comes first" not in said(cluster(2))
    shown = said(cluster(4))
    assert "Use quantized_gradients():" in shown
    assert "Accuracy comes first: controlled_streaming() can end at a higher loss" in shown
    assert "is assumed to need the baseline's steps" in shown
    assert "above the baseline's loss" not in shown


@pytest.mark.parametrize(
    ("allowed", "refused", "reason"),
    [
        ("", "--elastic", "same ranks"),
        ("--engine horovod", "--elastic", "same ranks"),
        ("--sharded", "--offload", "offloaded optimizer"),
        ("--engine deepspeed", "--offload", "offloaded optimizer"),
        ("--engine deepspeed --optimizer muon", "--sharded", "Muon under ZeRO"),
    ],
)
def test_quantized_gradients_are_not_advised_where_they_are_refused(
    allowed: str, refused: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = f"plan --nodes 2 --gpus 8 --params 100M --step-time 1s --bandwidth 1.8Gbit {allowed}"
    assert main(line.split()) == 0
    assert "Use quantized_gradients():" in capsys.readouterr().out
    assert main([*line.split(), refused]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.count("quantized_gradients") == 1
    assert re.search(rf"quantized_gradients\(\) is left out: [^.]*{reason}", shown)


def test_each_engine_gets_the_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    priced(monkeypatch, TRADE)
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}
    exec(code(advise(cluster(48), PARAMS, 1.0)), script)
    assert script["optimizer"].method == controlled_streaming(tolerance=2)
    block = json.loads("{" + code(advise(cluster(48, engine="deepspeed"), PARAMS, 1.0)) + "}")
    assert block["consensus"]["tolerance"] == 2
    assert "method=controlled_streaming(tolerance=2)," in said(cluster(48, engine="horovod"))


@pytest.mark.parametrize(
    ("name", "kind", "note"),
    [
        ("SGD", "SGD", "are for SGD."),
        ("muon", "Muon", "are for Muon."),
        ("AdamW", "Adam", "for Adam, the nearest to AdamW"),
        *(
            (name, "Muon", f"nearest to {name}")
            for name in ("Lion", "lamb", "RMSprop", "adafactor")
        ),
    ],
)
def test_an_optimizer_gets_the_prices_of_the_nearest_measured_one(
    name: str, kind: str, note: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = f"plan --nodes 8 --params 124M --bandwidth 1Gbit --step-time 1s --optimizer {name}"
    assert main(line.split()) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert note in shown
    assert re.search(rf"streaming\(\) \S+ m?s {prices.PRICES[kind][8][1].steps:.0%}", shown)


@pytest.mark.parametrize("command", ["check", "plan --nodes 1 --bandwidth 1Gbit --step-time 1s"])
def test_an_unknown_optimizer_is_refused_at_once(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*command.split(), "--optimizer", "adma"]) == 2
    assert "'adma', which is not known; write adam" in capsys.readouterr().err


def test_a_faster_step_is_refused_where_it_costs_more_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    priced(monkeypatch, {1: Price(0, 1, 1, 0, 0)})
    assert "Use controlled_streaming()" in said(cluster(10))
    priced(monkeypatch, {1: Price(0.5, 3, 1, 0, 0)})
    assert "Use quantized_gradients()" in said(cluster(10))


@pytest.mark.parametrize("engine", ["torch", "mpi"])
@pytest.mark.parametrize(("link", "method"), [(4, quantized_gradients), (10, controlled_streaming)])
def test_the_lines_give_the_method(engine: str, link: int, method: Callable[[], Method]) -> None:
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    exec(lines := code(advise(cluster(link, engine=engine), PARAMS, 1.0)), script)
    assert script["optimizer"].method == method()
    assert 'replica_size="node"' in lines
    assert len(lines.splitlines()) == 2, "released programs pick out the import and the assignment"


@pytest.mark.parametrize(
    ("options", "status", "text"),
    [
        ("--bandwidth 2Gbit", 0, "fsdp.consensus(model, optimizer, controlled_streaming("),
        ("--bandwidth 2Gbit --engine deepspeed", 0, "Rounds go over gloo"),
        ("--bandwidth 50Gbit", 0, "fsdp.consensus(model, optimizer, quantized_gradients(), mesh)"),
        ("--bandwidth 200Gbit", 0, "Stay with HSDP, and send gradients in fp16"),
        ("--bandwidth 2Gbit --engine mpi", 2, "--sharded is for FSDP and ZeRO"),
        ("--bandwidth 2Gbit --through-horovod", 2, "needs --engine horovod"),
    ],
)
def test_a_sharded_model_gets_its_own_baseline_and_code(
    options: str, status: int, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = f"plan --nodes 4 --gpus 8 --params 7B --step-time 2s --sharded {options}"
    assert main(line.split()) == status
    shown = " ".join("".join(capsys.readouterr()).split())
    assert text in shown
    assert "DDP" not in shown


@pytest.mark.parametrize("command", ["check", "plan --nodes 2 --bandwidth 1Gbit"])
def test_only_fsdp_and_deepspeed_offload(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    line = f"{command} --params 1B --step-time 1s --engine torch --offload"
    assert main(line.split()) == 2
    assert "add --sharded or --engine deepspeed" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("link", "method"), [(4, "quantized_gradients"), (10, "controlled_streaming")]
)
def test_the_json_block_gives_the_method(link: float, method: str) -> None:
    block = json.loads("{" + code(advise(cluster(link, engine="deepspeed"), PARAMS, 1.0)) + "}")
    assert block == {"consensus": {"method": method, "replica_size": "node"}}


def test_horovod_gets_quantized_gradients_as_its_method() -> None:
    lines = code(advise(cluster(4, engine="horovod"), PARAMS, 1.0))
    assert "from consensus_opt import quantized_gradients\n" in lines
    assert "hvd.DistributedOptimizer(optimizer, method=quantized_gradients(), model=" in lines


def test_the_size_of_the_model_is_not_guessed(capsys: pytest.CaptureFixture[str]) -> None:
    line = "plan --bandwidth 1Gbit --step-time 1s"
    assert main(f"{line} --nodes 2".split()) == 2
    assert "Missing option '--params'" in capsys.readouterr().err


def test_an_all_reduce_takes_the_time_of_the_ring_algorithm() -> None:
    link = {"bandwidth": 1.25e9, "latency": 50e-6}  # 126 latencies, and 126/64 of the model
    assert estimates.all_reduce_seconds(64, 102_400_000, **link) == pytest.approx(0.0063 + 0.16128)
    assert estimates.all_reduce_seconds(1, 102_400_000, **link) == 0


TIMED = {found.race.title: found for found in predictions.comparable(store.read(report.KEPT))}


def test_the_method_of_the_fastest_whole_job_is_advised() -> None:
    missed = [
        (job, advised.method)
        for job, found in TIMED.items()
        if (advised := predictions.advice(found)) != predictions.fastest(found)
    ]
    assert TIMED
    assert missed == []


def is_close(overhead: predictions.Overhead) -> bool:
    return abs(overhead.predicted - overhead.measured) <= max(overhead.measured / 4, 0.05)


def test_the_overheads_of_whole_jobs_are_predicted_but_for_the_misses_on_the_page() -> None:
    missed = [
        (job, contender.method)
        for job, found in TIMED.items()
        for contender, overhead in predictions.overheads(found).items()
        if not is_close(overhead)
    ]
    assert TIMED
    assert set(missed) <= {
        ("GPT, torchrun, 45 Mbit/s", "controlled_streaming"),
        ("GPT, torchrun, 225 Mbit/s", "quantized_gradients"),
        ("GPT, torchrun, 225 Mbit/s", "controlled_streaming"),
        ("ResNet-50, horovodrun, 80 Mbit/s", "controlled_streaming"),
    }


def test_two_bits_are_mentioned_only_where_the_link_limits_a_suitable_optimizer() -> None:
    assert "bits=2" in advise(cluster(10), PARAMS, 1.0, "sgd")
    assert "bits=2" not in advise(cluster(2), PARAMS, 1.0, "sgd")
    for optimizer in "lars", "lamb", "muon":
        assert "bits=2" not in advise(cluster(10), PARAMS, 1.0, optimizer)
    fewer, more = (cluster(10).quantized_bytes(PARAMS, bits) for bits in (2, 4))
    assert 18 / 34 < fewer / more < 0.55


def test_streaming_is_advised_with_the_arguments_that_made_it_faster_on_so_many_nodes() -> None:
    on_two, on_eight, quantized = (
        " ".join(advise(Cluster(nodes, 1, bandwidth, 50e-6), 25_000_000, 0.1).split())
        for nodes, bandwidth in [(2, 50e6), (8, 50e6), (2, 400e6)]
    )
    assert "the mean model takes 2 s for each evaluation" in on_two
    assert "max_exchanges=0" in on_two
    assert "exact_mean=False" in on_eight
    assert "max_exchanges" not in on_eight
    assert "Use quantized_gradients()" in quantized
    assert "exact_mean" not in quantized


def cells_of(table: str) -> list[str]:
    return [cell.strip() for row in table.splitlines() for cell in row.split("|")]


def test_the_page_has_the_measured_overheads_and_plan_is_no_worse_than_it_shows() -> None:
    """`python -m benchmarks.real_size --kept` prints the table. A cell is "measured; predicted"."""
    table = predictions.table(store.read(report.KEPT))
    page = (ROOT / "benchmarks" / "README.md").read_text()
    start = page.index(table.splitlines()[0])
    shown_table = page[start:].partition("\n\n")[0]
    for cell, shown_cell in zip(cells_of(table), cells_of(shown_table), strict=True):
        if cell == shown_cell:
            continue
        measured, _, predicted = cell.partition("; ")
        shown_measured, _, shown_predicted = shown_cell.partition("; ")
        assert measured == shown_measured
        if measured[0].isdigit():
            error = abs(float(predicted) - float(measured))
            shown_error = abs(float(shown_predicted) - float(measured))
            assert round(error, 2) <= round(shown_error, 2), (cell, shown_cell)
        else:
            assert predicted == measured, "the advice may change only to the fastest method"


@pytest.mark.parametrize(("is_sharded", "steps"), [(False, [5, 3]), (True, [7, 5])])
def test_deepspeed_hides_nothing_and_zero_also_gathers_the_parameters(
    is_sharded: bool, steps: list[int]
) -> None:
    found = estimate(replace(cluster(4, engine="deepspeed"), is_sharded=is_sharded), PARAMS, 1.0)
    assert [option.seconds for option in found[:2]] == pytest.approx(steps)


@pytest.mark.parametrize(("nodes", "gpus", "sending"), [(2, 1, 6), (2, 8, 4), (4, 1, 6)])
def test_only_a_single_flow_slows_the_all_reduce_of_mpi(
    nodes: int, gpus: int, sending: int
) -> None:
    baseline, *_ = estimate(cluster(4, nodes, gpus, "mpi"), PARAMS, 1.0)
    assert baseline.seconds == pytest.approx(1 + sending, abs=0.1)


def test_a_cpu_pays_for_its_codec_and_gets_no_advice_on_nccl(
    capsys: pytest.CaptureFixture[str],
) -> None:
    line = "plan --nodes 2 --gpus 2 --params 100M --step-time 1s --bandwidth 1Gbit --cpu"
    assert main(line.split()) == 0
    shown = capsys.readouterr().out
    assert re.search(r"quantized_gradients\(\) +1.64 s", shown)
    assert "NCCL" not in shown


def are_within(factor: float, estimated: float, measured: float) -> bool:
    return measured / factor <= estimated <= measured * factor


@pytest.mark.parametrize("job", [job for job, (*_, ranks) in JOBS.items() if ranks == 1])
def test_what_a_slower_link_adds_to_quantized_steps_is_within_a_factor_of_four(job: str) -> None:
    """The difference between two links leaves out the time of the codec.

    `plan` does not model four ranks on two cores, which wait for the cores and not for the link.
    """
    runs = store.select(store.read(report.KEPT.with_name("gradients.json")), job=job)
    fast, *_, slow = sorted(runs, key=lambda run: run["link"])
    launcher, zero_stage, _ = JOBS[job]

    def overhead(run: store.Run) -> float:
        bandwidth, engine = 4 * RACED / (run["link"] * SECONDS), launcher.removesuffix("run")
        where = Cluster(2, 1, bandwidth, step_cost.LATENCY, engine, is_sharded=zero_stage > 0)
        return where.quantized(RACED, run["alone"]) / run["alone"] - 1

    measured = slow["quantized"] / slow["alone"] - fast["quantized"] / fast["alone"]
    assert measured > 0, "free communication would pass"
    assert are_within(4, overhead(slow) - overhead(fast), measured)


def test_all_estimates_are_within_a_fifth_of_the_simulated_gpu_and_so_is_the_advice() -> None:
    runs = store.read(report.KEPT.with_name("step_cost.json"))
    assert len(runs) == 36
    for run in runs:
        model, simulated = MODELS[run["model"]], step_cost.steps(run)
        found = estimate(Cluster(**run["link"]), values(model.shapes), run["one node"], model.kind)
        found = [each for each in found if not each.arguments]
        assert [each.seconds for each in found] == pytest.approx(simulated, rel=0.2), run
        times = [each.steps * seconds for each, seconds in zip(found, simulated, strict=True)]
        assert times[found.index(choose(found))] < 1.2 * min(times), run


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ("--bandwidth 1Gbit", "Use controlled_streaming()"),
        ("--bandwidth 1Gbit --elastic", "Use controlled_streaming("),
        ("--bandwidth 10Gbit", "Use quantized_gradients()"),
        ("--bandwidth 25Gbit", "Stay with DDP, and send gradients in fp16"),
        ("--bandwidth 100Gbit", "Stay with DDP: nothing"),
        (
            "--bandwidth 10Gbit --latency 2ms --engine horovod --through-horovod",
            "Stay with Horovod's all-reduce",
        ),
    ],
)
def test_resnet_50_stays_with_its_all_reduce_where_rounds_cost_more(
    changes: str, verdict: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = f"plan --nodes 8 --gpus 8 --params 25.6M --step-time 70ms --optimizer sgd {changes}"
    assert main(line.split()) == 0
    assert f"\n{verdict}" in capsys.readouterr().out


@pytest.mark.parametrize("given", ["--nodes 1000000", "--nodes 16385", "--nodes 2 --gpus 1025"])
def test_a_cluster_beyond_the_limit_is_refused(
    given: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(f"plan --params 1B --bandwidth 1Gbit --step-time 1s {given}".split()) == 2
    assert re.search(r"not in the range \d<=x<=(16384|1024)", capsys.readouterr().err)


def test_steps_beyond_the_measured_workers_are_called_a_guess() -> None:
    assert "guess" not in advise(cluster(4, nodes=8), PARAMS, 1.0)
    assert "guess" in advise(cluster(4, nodes=9), PARAMS, 1.0)
    assert "as slow as yours" in " ".join(advise(cluster(49), PARAMS, 1.0).split())


@pytest.mark.parametrize(
    ("seconds", "text"), [(999, "999 s"), (999.9, "16.7 min"), (5400, "1.5 h"), (2.24e6, "622.2 h")]
)
def test_long_times_are_in_minutes_and_hours(seconds: float, text: str) -> None:
    assert units.scaled(seconds, "s") == text


@pytest.mark.parametrize(
    ("where", "options"),
    [
        (cluster(4), []),
        (cluster(10, engine="horovod"), []),
        (cluster(48, engine="deepspeed"), []),
        (cluster(300), []),
        (replace(cluster(4), is_sharded=True), ["--replica-size", "8"]),
    ],
)
def test_the_prefix_names_the_recommended_method(where: Cluster, options: list[str]) -> None:
    shown = advise(where, PARAMS, 1.0)
    (recommended,) = re.findall(r"^Use (.*?):", shown, re.M)
    (line,) = re.findall(r"^\$ consensus-opt run --method (.*) -- COMMAND$", shown, re.M)
    method, *others = shlex.split(line)
    assert read_method(method) == read_method(recommended)
    assert others == options


@pytest.mark.parametrize(
    "where",
    [
        cluster(0.8),
        cluster(10, engine="mpi"),
        replace(cluster(10), is_elastic=True),
        replace(cluster(10), is_sharded=True),
    ],
)
def test_there_is_no_prefix_where_it_would_have_no_effect(where: Cluster) -> None:
    assert "consensus-opt run" not in advise(where, PARAMS, 1.0, "muon")
