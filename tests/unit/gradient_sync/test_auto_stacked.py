"""``auto()`` in one process: its arguments, and what the log and the records say of its choice."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from consensus_opt import JsonLines, Method, auto, controlled_streaming, local_sgd
from consensus_opt.cli import main
from consensus_opt.integrations.from_json import method_from_json
from consensus_opt.methods.description.writing import described
from consensus_opt.simulation import Simulation
from consensus_opt.worker.saved_state import METHOD
from tests.support.low_rank_gradients import batch, log_lines, network


def trained(method: Method, steps: int = 3, **options: Any) -> Simulation:
    simulation = Simulation(network(), 2, method, loss=torch.nn.functional.mse_loss, **options)
    for step in range(steps):
        simulation.step(*map(torch.stack, zip(batch(0, step), batch(1, step), strict=True)))
    return simulation


@pytest.mark.parametrize(
    ("method", "call", "bits"),
    [
        (auto(), "quantized_gradients(bits=32)", 32),
        (auto(link=0.5), "quantized_gradients(bits=32)", 32),
        (auto(link=3), "quantized_gradients", 4.25),
        (auto(link=40, max_gap=0), "quantized_gradients", 4.25),
        (auto(link=40, max_gap=0.12), "low_rank_gradients(tolerance=2.0)", 4.25),
    ],
)
def test_the_log_the_records_and_the_summary_name_the_choice(
    method: Method, call: str, bits: float
) -> None:
    records: list[Any] = []
    with log_lines() as lines:
        optimizer = trained(method, telemetry=records.append).optimizer
        optimizer.log_summary()
    assert optimizer.method == method
    assert "\n".join(lines).count(f"It chooses --method '{call}'.") == 1
    assert f"{call}, chosen by auto()" in lines[-1]
    assert [each.new_method for each in records] == [call, None, None]
    assert {(each.method, each.bits) for each in records} == {(call.partition("(")[0], bits)}


def test_report_shows_each_choice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    simulation = trained(auto(link=3), telemetry=JsonLines(tmp_path / "rounds.jsonl"))
    simulation.optimizer.set_method(auto(link=0.1))
    simulation.step(*map(torch.stack, zip(batch(0, 3), batch(1, 3), strict=True)))
    assert main(["report", str(tmp_path / "rounds.jsonl")]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.count("Decision: At step") == 2
    assert "began with quantized_gradients, and changed to quantized_gradients(bits=32)" in shown


@pytest.mark.parametrize("is_initial", [True, False])
def test_a_choice_of_format_17_counts_only_if_the_script_had_set_auto(is_initial: bool) -> None:
    decision = {"type": "Decision", "step": 9, "trust": 1.0, "risk": "", "is_initial": is_initial}
    settings = described(auto(link=30).auto) | {"decision": decision}
    saved = trained(controlled_streaming()).optimizer.state_dict()
    text = json.dumps(described(controlled_streaming()) | {"auto": settings})
    saved["consensus"]["history"][METHOD] = text
    optimizer = trained(local_sgd(2), steps=0).optimizer
    optimizer.follow_saved_method(saved["consensus"])
    assert optimizer.method == (local_sgd(2) if is_initial else auto(link=30))


@pytest.mark.parametrize("name", ["auto", "auto()", "Auto"])
def test_json_has_a_spelling_that_accelerate_leaves_alone(name: str) -> None:
    assert method_from_json({"method": name, "max_gap": "auto"}) == auto()
    assert method_from_json({"method": name, "max_gap": 0.1, "link": 30}) == auto(
        max_gap=0.1, link=30
    )


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: auto(max_gap=-1), r"max_gap is -1.*write auto\(max_gap=0.1\)"),
        (lambda: auto(link=0), r"link is 0.*write auto\(link=30\)"),
        (lambda: replace(auto(), gradient_bits=8), r"gradient_bits=8.*write auto\(\)"),
        (lambda: replace(local_sgd(2), auto=auto().auto), r"gradient_bits=None.*write auto\(\)"),
    ],
)
def test_a_wrong_argument_is_told_what_to_write(make: Any, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        make()
