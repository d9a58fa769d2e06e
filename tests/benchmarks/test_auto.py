"""The study of ``auto()``: its runs, and what the stored ones say of its rule."""

import math
from statistics import fmean

import pytest

from benchmarks.auto import skew
from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.quality import rows, runs, tables
from consensus_opt.methods.auto import MAX_GAP
from consensus_opt.rounds.monitoring.data_skew import THRESHOLD

RESULTS = ROOT / "benchmarks" / "results"
RUNS = store.read(RESULTS / "auto.json")


@pytest.mark.slow
def test_text_by_source_has_a_higher_cosine_than_mixed_text() -> None:
    by_source, mixed = (skew.measure(skew.Cell(skew.SOURCES, 2, own), steps=12) for own in (1, 0))
    pairs = zip(by_source["cosines"], mixed["cosines"], strict=True)  # one for each seed
    assert all(own > of_both + 0.05 for own, of_both in pairs)
    assert max(by_source["cosines"]) > 0.2 > 2 * max(mixed["cosines"])
    assert math.isfinite(by_source["streamed"]["loss"])


def test_streaming_has_kept_the_loss_of_all_data_below_the_threshold() -> None:
    for cell in (*skew.CHOOSING, *skew.JUDGING):
        (run,) = store.select(RUNS, **cell._asdict())
        gap = run["streamed"]["loss"] - run["exact"]["loss"]
        assert gap <= MAX_GAP or min(run["cosines"]) > THRESHOLD, cell


def test_auto_has_kept_the_loss_of_all_small_tasks() -> None:
    stored = store.read(RESULTS / "quality.json")
    for task, workers, *_ in rows.AUTO_ROWS:
        pairs = tables.paired(stored, rows.SEEDS, task, workers, runs.AUTO, real=False)
        assert max(tables.gaps(pairs, "loss")) <= MAX_GAP, task


def test_the_page_has_the_figures_of_the_stored_runs() -> None:
    page = (ROOT / "docs" / "results.md").read_text()
    above = sum(fmean(run["cosines"]) > THRESHOLD for run in RUNS)
    assert f"In the {len(RUNS) - above} with a cosine below" in page
    assert f"Of the {above} above it" in page
