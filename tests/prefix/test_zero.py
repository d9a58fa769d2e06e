"""ZeRO jobs that add and drop the prefix. ``zero_jobs.py`` asserts what each of them has loaded."""

import json
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from benchmarks.common import launchers
from consensus_opt.checkpoint import members
from tests.prefix import RUN
from tests.prefix.test_launchers import lines_of, output_of
from tests.support.launchers import launch_loosely
from tests.support.preload import FRESH

pytestmark = pytest.mark.deepspeed
MODULE = "tests.prefix.zero_jobs"
AUTO = "replica-size=auto"
NO_COMPILER = {"TORCHDYNAMO_DISABLE": "1"}
Lines = dict[str, str]


def run(name: str, folder: Path, options: str = "", ranks: int = 2) -> Lines:
    variables = NO_COMPILER | {"PREFIX_OPTIONS": options}
    job = launch_loosely("torchrun", ranks, MODULE, [name, str(folder)], 400, variables)
    assert job.status == 0, job.output[-8000:]
    return lines_of(job.output)


def steps_in(file: Path) -> list[int]:
    return [json.loads(line)["step"] for line in file.read_text().splitlines()]


def links_in(tag: Path) -> list[int]:
    return [file.stat().st_nlink for file in tag.glob("replica_1/*_states.pt")]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Holds the checkpoints of a job without the prefix."""
    made = tmp_path_factory.mktemp("zero")
    run("plain", made)
    return made


@pytest.fixture(scope="module")
def quantized(folder: Path) -> Lines:
    return run("quantized", folder, AUTO)


@pytest.fixture(scope="module")
def dppf(folder: Path) -> Lines:
    records, workers = (bytes(folder / name).hex() for name in ("dppf.jsonl", "dppf workers"))
    options = f"{AUTO},method={b'dppf'.hex()},total-steps=12"
    return run("dppf", folder, f"{options},records={records},keep-workers={workers}")


@pytest.fixture(scope="module")
def identical(folder: Path, dppf: Lines) -> Lines:
    return run("identical", folder, AUTO)


def test_adding_the_prefix_converts_and_leaves_no_files(folder: Path, quantized: Lines) -> None:
    for name in "plain 1", "plain 2", "plain 3", "plain local", "Trainer quantized":
        assert "number of shards changes from 2 to 1" in quantized[name]
    assert "converted" not in quantized["plain 0"] + quantized["quantized 2"]
    assert not list(folder.rglob("*conversion*"))


def test_the_weights_alone_load_from_another_number_of_shards(quantized: Lines) -> None:
    assert quantized["weights alone"].count("is converted") == 4  # only at stage 3


def test_identical_workers_store_their_files_once(folder: Path, quantized: Lines) -> None:
    for name in "123":
        assert links_in(folder / "quantized" / name / "last") == [2, 2]
    assert links_in(folder / "quantized" / "local1" / "last") == [1, 1]
    assert sorted(links_in(folder / "in place")) == [1, 2]  # the client_state differs


def test_the_start_line_gives_the_state_before_and_after(quantized: Lines) -> None:
    """403 weights, of which 331 have a gradient, a master, two moments and then a residual."""
    assert "from about 4.26 kB to 8.23 kB" in quantized["plain 2"]
    assert "from about 3.45 kB to 8.23 kB" in quantized["plain 3"]  # under zero.Init
    assert "ZeRO" not in quantized["plain 0"]


def test_stepping_aside_advises_flags(quantized: Lines) -> None:
    assert "there is 6 kB" in quantized["small node"]
    assert quantized["small node"].endswith("write --replica-size 1.")
    assert "write --method controlled_streaming" in quantized["offloading"]


def test_dppf_continues_the_clock_of_either_kind_of_checkpoint(folder: Path, dppf: Lines) -> None:
    for suffix in "", *(f"_{number}" for number in range(1, 8)):
        assert steps_in(folder / f"dppf{suffix}.jsonl") == [8, 12]
    assert links_in(folder / "dppf" / "2" / "last") == [1, 1]


def test_dppf_keeps_whole_workers_at_each_stage_and_records_its_loss(
    folder: Path, dppf: Lines
) -> None:
    for suffix in "", "_2", "_4", "_6":
        one, other = (each["1.weight"] for each in members(folder / f"dppf workers{suffix}"))
        assert one.shape == other.shape == (33, 8)
        assert (one != other).any()
        last = (folder / f"dppf{suffix}.jsonl").read_text().splitlines()[-1]
        assert json.loads(last)["loss"] > 0


def test_a_block_keeps_its_method_and_gets_the_other_flags(folder: Path, dppf: Lines) -> None:
    assert "wins over --method" in dppf["block"]
    assert steps_in(folder / "dppf_8.jsonl") == [5, 10]


def test_auto_resumes_from_the_mean_of_local_steps_and_takes_offloading(identical: Lines) -> None:
    for name in *"0123", "offloading":
        assert "Training starts" in identical[f"auto(link=30) {name}"]
    assert "auto cannot be combined with sparse gradients" in identical["auto(link=30) sparse"]


def test_streaming_selects_low_rank_gradients_where_the_engine_can_take_them(
    identical: Lines,
) -> None:
    assert "selects low_rank_gradients " in identical["controlled_streaming after DPPF 3"]
    assert "with low_rank_gradients" in identical["controlled_streaming offloading"]
    assert (
        "low-rank gradients cannot serve sparse gradients"
        in identical["controlled_streaming sparse"]
    )
    assert "with controlled_streaming" in identical["controlled_streaming sparse"]


def share_shards(first: Path, second: Path) -> None:
    """Copy each node's shard to the other's disk: plain DeepSpeed 0.20.4 looks for all of them."""
    (of_first,), (of_second,) = (list(each.glob("*_optim_states.pt")) for each in (first, second))
    shutil.copy(of_first, second)
    shutil.copy(of_second, first)


def test_one_command_drops_the_prefix(
    folder: Path, quantized: Lines, dppf: Lines, tmp_path: Path
) -> None:
    output_of("cp", "-a", folder / "quantized", folder / "dppf", tmp_path)
    root = tmp_path / "quantized" / "2"
    (root / "last" / "notes.txt").touch()
    port = launchers.free_port()
    line = launchers.command("torchrun", 2, MODULE, ["without_prefix", str(tmp_path)], port)
    ended = launchers.execute([*RUN, "--to-plain", *line], 400, FRESH | NO_COMPILER, port)
    assert "The job ends here" in ended.checked().output
    assert not list(tmp_path.glob("dropped/checkpoint*"))
    assert (root / "last" / "notes.txt").exists()
    assert links_in(root / ".last.original") == [2, 2]
    if Version(version("deepspeed")) >= Version("0.20"):
        share_shards(*tmp_path.glob("quantized/local?/last"))
    assert not any(run("without_prefix", tmp_path).values())
    assert (tmp_path / "dropped" / "checkpoint-6").is_dir()


def test_all_ranks_take_the_smallest_worker_that_fits_one_of_them(tmp_path: Path) -> None:
    said = run("four_ranks", tmp_path, AUTO, ranks=4)
    for stage in "23":
        assert "Training starts on 2 workers of 2 ranks" in said[f"four {stage}"]
        assert set(links_in(tmp_path / "pairs" / stage / "last")) == {2}
