"""The report of a job that has called ``set_method()``."""

from dataclasses import replace
from pathlib import Path

from consensus_opt import RoundRecord, local_sgd, quantized_gradients
from consensus_opt.cli.report import files, picture, run
from tests.support.problems import random_rows, stacked
from tests.unit.cli.report.records import by_formula, said, write


def test_the_text_and_the_picture_mark_each_change(tmp_path: Path) -> None:
    records: list[RoundRecord] = []
    rows = random_rows(1, 64).repeat(4, 1)
    x, optimizer = stacked(rows, quantized_gradients(), lr=0.01, telemetry=records.append)
    for step in range(12):
        if step in (4, 8):
            optimizer.set_method(local_sgd(2) if step == 4 else local_sgd(4))
        x.grad = random_rows(4, 64, seed=step)
        optimizer.step()
    path = write(tmp_path / "rounds.jsonl", records)

    assert (
        "The job began with quantized_gradients, and changed to local_sgd(period=2) "
        "by step 6 and to local_sgd(period=4) by step 12."
    ) in said(path)
    axes = picture.draw(run.join(files.read_all([str(path)])[0])).axes[0]
    assert [line.get_xdata()[0] for line in axes.lines if line.get_linestyle() == "-."] == [6, 12]


def test_a_resumed_job_keeps_the_records_of_its_earlier_method(tmp_path: Path) -> None:
    *first, last = by_formula(range(1, 5), method="diloco")
    changed = [replace(last, method="local_sgd", new_method="local_sgd")]
    resumed = by_formula([5], started=2e9, new_method="local_sgd")
    text = said(write(tmp_path / "rounds.jsonl", first, changed, resumed))
    assert "The job began with diloco, and changed to local_sgd by step 16." in text
    assert "left out" not in text
