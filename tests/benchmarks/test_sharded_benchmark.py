"""benchmarks.sharded on a small model: what its table promises holds, and is judged."""

import json
from pathlib import Path

import pytest

from benchmarks.sharded.__main__ import good, main
from tests.support.thoroughness import long


@pytest.mark.parametrize(
    "setups", ["fsdp2 node", pytest.param("zero3", marks=[long, pytest.mark.deepspeed])]
)
def test_pieces_follow_whole_replicas_with_half_of_the_bytes_a_rank(
    setups: str, tmp_path: Path
) -> None:
    file = tmp_path / "sharded.json"
    assert main([f"--json={file}", "--setups", *setups.split()]) == 0
    found = json.loads(file.read_text())
    for setup in setups.split():
        assert found[setup]["difference"] <= 1e-5
        assert found[setup]["share_of_bytes"] == pytest.approx(0.5, abs=0.01)


def test_a_setup_that_strays_or_sends_all_is_bad() -> None:
    assert [good(0.0, 0.5), good(0.0, 1.0), good(1e-3, 0.5)] == [True, False, False]
