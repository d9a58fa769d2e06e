"""benchmarks.rounds, alone and against the package of a commit."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from benchmarks.rounds import against, cpu_time, runs
from benchmarks.rounds.__main__ import main
from tests.support.thoroughness import long

COUNTING = """
class ConsensusOptimizer(ConsensusOptimizer):
    def step(self):
        with open({file!r}, "a") as file:
            file.write(".")
        super().step()

del streaming  # as in 0.1.0
"""


def test_the_recommended_method_comes_first_and_all_send_the_bytes_of_their_formulas(
    tmp_path: Path,
) -> None:
    file = tmp_path / "rounds.json"
    main(["--ranks=3", "--tensors=40", "--repetitions=4", f"--json={file}"])
    rows = json.loads(file.read_text())["3"]
    assert list(rows)[:3] == [runs.BACKGROUND, runs.WAITING, "streaming()"]
    for name in runs.RECIPES:  # one-bit messages pad the last block of each tensor
        assert rows[name]["bytes"] == pytest.approx(rows[name]["formula"], rel=0.02), name
    times = json.loads(file.read_text())["cpu_time"]
    assert {cpu_time.MEMORY, "4 bits", "4 bits, plain operations"} < {*times["codecs"]}
    assert list(times["steps"]["torchrun"]) == [cpu_time.QUANTIZED, cpu_time.FP16]


@long
def test_half_of_the_rounds_are_those_of_the_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps, file, package = tmp_path / "steps", tmp_path / "rounds.json", tmp_path / "consensus_opt"
    shutil.copytree(against.ROOT / "consensus_opt", package)
    with (package / "__init__.py").open("a") as source:
        source.write(COUNTING.format(file=str(steps)))
    line = "git init -q && git add . && git write-tree"
    tree = subprocess.check_output(line, shell=True, cwd=tmp_path, text=True).strip()
    monkeypatch.setattr(against, "ROOT", tmp_path)
    main([f"--against={tree}", "--repetitions=1", "--tensors=4", f"--json={file}"])
    found = json.loads(file.read_text())["2"]
    assert list(found) == [name for name in runs.RECIPES if name != "streaming()"]
    assert len(steps.read_text()) == 2 * len(found) * (runs.WARM_UP + 1)
    rows = found.values()
    assert [r["ratio"] for r in rows] == pytest.approx([r["seconds"] / r["against"] for r in rows])


def test_an_unknown_commit_is_refused() -> None:
    with pytest.raises(SystemExit, match=r"'no-such-commit'.*HEAD~1"):
        main(["--against=no-such-commit"])
