"""Every launcher trains the same model: a few steps of what ``benchmarks.parity`` measures."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from benchmarks.parity import __main__ as parity
from benchmarks.parity.runs import QUANTIZED, RECOMMENDED
from tests.support.problems import same
from tests.support.thoroughness import long

STEPS = 8  # local_sgd(4) ends with a round
LAUNCHERS = [
    "torchrun",
    pytest.param("mpirun", marks=pytest.mark.mpi),
    pytest.param("horovodrun-gloo", marks=pytest.mark.horovod),
    pytest.param("horovodrun-mpi", marks=[pytest.mark.horovod, pytest.mark.mpi, long]),
    pytest.param("deepspeed", marks=pytest.mark.deepspeed),
]


@pytest.fixture(scope="module")
def stacked() -> dict[str, parity.Trained]:
    return parity.reference(4, STEPS)


@pytest.mark.parametrize("kind", LAUNCHERS)
def test_four_workers_train_and_decide_as_stacked_workers_do(
    kind: str, stacked: dict[str, parity.Trained]
) -> None:
    trained = parity.run(kind, 4, STEPS)
    differences = parity.compare(trained, stacked)
    for name, ended in trained.items():
        are_identical = len(torch.unique(ended.parameters, dim=0)) == 1
        assert are_identical == (name in ("local_sgd", *QUANTIZED))
        assert differences[name].allowed, name
    for name in (*RECOMMENDED, *QUANTIZED, "ring gossip", "one-peer gossip", "control"):
        assert torch.equal(trained[name].parameters, stacked[name].parameters)
    for name in ("local_sgd", "dppf"):
        assert differences[name].relative <= 1e-6
    for name in (*RECOMMENDED, "control"):
        logs = trained[name].decisions
        expected = stacked[name].decisions
        for log in logs:
            assert same(log, logs[0]), "all ranks, the same bits"
        assert torch.equal(logs[..., :3], expected[..., :3]), "step, exchanges and share"
        torch.testing.assert_close(logs, expected, rtol=1e-4, atol=1e-9, equal_nan=True)


def test_there_is_something_to_decide(stacked: dict[str, parity.Trained]) -> None:
    _, exchanges, shares, _, _ = stacked["controlled, AdamW"].decisions[0].T
    assert set(exchanges.tolist()) == {1}
    assert len(shares[shares < 1].unique()) > 3
    _, exchanges, shares, _, _ = stacked["controlled, SGD"].decisions[0].T
    assert set(exchanges.tolist()) == {1}
    assert len(shares.unique()) > 1
    _, exchanges, _, _, targets = stacked["control"].decisions[0].T
    assert set(exchanges.tolist()) == {1, 2}, "two are the exact mean on a ring of four"
    assert targets.isfinite().tolist() == [True] * 6 + [False] * 2


def test_the_benchmark_fails_where_streaming_or_gossip_differs_in_one_bit(
    stacked: dict[str, parity.Trained],
) -> None:
    def verdicts(change: Callable[[Tensor], None]) -> list[bool]:
        nudged = {n: replace(t, parameters=t.parameters.clone()) for n, t in stacked.items()}
        for ended in nudged.values():
            change(ended.parameters)
        return [each.allowed for each in parity.compare(nudged, stacked).values()]

    def one_bit(rows: Tensor) -> None:
        rows[2, 7] = torch.nextafter(rows[2, 7], torch.tensor(9.0))

    assert verdicts(one_bit) == [False, False, False, True, False, False, True, False]
    assert not any(verdicts(lambda rows: rows.mul_(1 + 2e-6)))


@pytest.mark.parametrize("name", ["controlled, AdamW", "control"])
def test_the_benchmark_fails_where_a_rank_decides_otherwise(
    stacked: dict[str, parity.Trained], name: str
) -> None:
    for column, change in ((1, 1.0), (2, 1 / 256), (3, 1e-3), (4, 1e-3)):
        other = stacked[name].decisions.clone()
        other[3, 2, column] += change
        assert not parity.decided_alike(replace(stacked[name], decisions=other), stacked[name])


def test_the_benchmark_writes_what_it_found(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "new" / "parity.json"
    arguments = ["--launchers", "torchrun", "--workers", "2", "--steps", "2", "--json", str(file)]
    assert parity.main(arguments) == 0
    found = json.loads(file.read_text())["torchrun"]
    assert found["controlled, AdamW"] == {
        "largest": 0.0,
        "relative": 0.0,
        "same_bits": True,
        "allowed": True,
    }
    assert "from 2 stacked workers" in capsys.readouterr().out
