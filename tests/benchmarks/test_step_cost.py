"""benchmarks.step_cost: its simulation against hand calculations, and against the kept runs."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean

import pytest
from torch.optim import SGD, AdamW

from benchmarks.common import store
from benchmarks.common.tasks import LANGUAGE_MODEL, loss
from benchmarks.step_cost import __main__ as step_cost
from benchmarks.step_cost import host, simulated
from benchmarks.step_cost.models import MODELS
from benchmarks.step_cost.pinned import pinned
from consensus_opt.cli.cluster import Cluster
from consensus_opt.simulation import Simulation
from tests.benchmarks.marks import long
from tests.support.harness import run_ranks

KEPT = Path(__file__).parents[2] / "benchmarks" / "results" / "step_cost.json"
SMALL = MODELS["ViT-B"]._replace(shapes=[(1024, 1024), (1024,)])


def test_a_step_that_waits_pays_for_bytes_latency_and_the_hosts_time() -> None:
    (measured,) = run_ranks(1, host.measure, SMALL, 4, 8)
    assert [len(measured[level]) for level in ("background", "waiting")] == [2, 2]
    links = [Cluster(4, 8, 1e7, 0.002, engine) for engine in step_cost.ENGINES]
    links.append(replace(links[1], through_horovod=True))
    times = dict.fromkeys(measured, (0.01, 0.003)) | {"quantized": (0, 0, 0, 0, 0.003)}
    (runs,) = run_ranks(1, simulated.simulate, SMALL, links, times)
    transfer, cycle = 1.5 * 2**20 * 34 / 256 / 1e7, 0.001 + 12 * 0.002
    on_host = 3 * 2 * 0.002 + 0.003  # round trips of the header and both phases; the host
    added = [run["waiting"] - run["one node"] - SMALL.price(4).bits * transfer for run in runs]
    over_gloo = on_host - 2 * 0.002  # the header travels beside the first phase
    assert added == pytest.approx([2 * 0.002, over_gloo, on_host, 3 * cycle + on_host], abs=0.001)
    assert [run["background"] / SMALL.seconds for run in runs] == pytest.approx([1] * 4, 0.01)
    assert [run["fp32"] > run.get("fp16", 0) > 0 for run in runs] == [True, True, False, True]
    transfer *= 4  # one bucket in 4 bits, which starts when the backward pass has ended
    transfer *= 1 + 16 / 512  # the blocks of each slice follow the shifts of its columns
    added = [run["quantized"] - run["one node"] - transfer for run in runs]
    assert added == pytest.approx([2 * 0.002, on_host, on_host, 3 * cycle + on_host], abs=0.002)


def quantized_step(_: int, link: Cluster) -> float:
    job = simulated.Job(SMALL._replace(shapes=[(4096, 1024)] * 12), link.nodes)
    return job.quantized(link, [0] * 5) - job.on_one_node


def test_through_host_memory_the_latencies_of_quantized_buckets_overlap() -> None:
    link = Cluster(4, 8, 1e11, 0.01, "mpi")
    (added,) = run_ranks(1, quantized_step, link)
    assert added == pytest.approx(3 * 2 * 0.01, abs=0.002)  # the last bucket's two; negotiating


def test_the_host_is_timed_in_each_stage_of_a_quantized_bucket() -> None:
    (measured,) = run_ranks(1, host.measure_quantized, SMALL, 4, 8)
    assert len(measured) == 5


def test_the_kept_quantized_steps_hide_10_gigabits_among_8_nodes() -> None:
    runs = [run for run in store.read(KEPT) if run["link"]["nodes"] == 8]
    runs = [run for run in runs if run["link"]["bandwidth"] == 10e9 / 8]
    assert len(runs) == 6
    for run in runs:
        assert run["quantized"] / run["one node"] < (
            1.1 if run["link"]["engine"] == "torch" else 1.25
        )


@long
def test_the_kept_runs_are_those_of_todays_package() -> None:
    runs = store.select(store.read(KEPT), model="ResNet-50")[-6:-3]
    links = [Cluster(**run["link"]) for run in runs]
    host = runs[0]["host"]
    (found,) = run_ranks(1, simulated.simulate, MODELS["ResNet-50"], links, host, timeout=600)
    for now, kept in zip(found, runs, strict=True):
        *baselines, quantized, streamed = step_cost.steps(kept | now)
        *kept_baselines, kept_quantized, kept_streamed = step_cost.steps(kept)
        assert baselines == pytest.approx(kept_baselines, rel=0.02)
        assert 0.98 * now["one node"] <= quantized <= 1.02 * kept_quantized
        assert 0.98 * now["one node"] <= streamed <= 1.02 * kept_streamed


@pytest.mark.parametrize(
    ("inner", "bits", "wait"),
    [(AdamW, 0.25, False), (AdamW, 1, True), (AdamW, 2, True), (SGD, 0.3, True), (SGD, 2, True)],
)
def test_a_pinned_level_sends_its_bits_in_one_exchange(
    inner: type, bits: float, wait: bool
) -> None:
    records, method = [], pinned(bits, wait)
    optimizer = partial(inner, lr=1e-3)
    workers = Simulation(
        LANGUAGE_MODEL.model(), 2, method, optimizer, telemetry=records.append, loss=loss
    )
    for x, y in replace(LANGUAGE_MODEL, steps=16, batch=4).batches(0, 2):
        workers.step(x, y)
    assert {(each.exchanges, each.is_awaited) for each in records[4:]} == {(1, wait)}
    assert fmean(each.bits for each in records[4:]) == pytest.approx(bits, rel=0.15)
