"""Which files the report finds, in which forms it reads them, and how it joins them into a run."""

import gzip
from collections.abc import Callable
from dataclasses import replace
from itertools import chain
from pathlib import Path

import pytest

from consensus_opt import RoundRecord
from tests.unit.cli.report.records import SAMPLES, by_formula, lines, said, write

TEN = range(1, 11)
OLD = (SAMPLES / "0.2.0" / "local_sgd" / "rounds-0.jsonl").read_text().splitlines(keepends=True)
FORMS: dict[str, Callable[[str], bytes]] = {
    "bom and crlf": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "blank lines": lambda text: text.replace("\n", "\n \n").encode(),
    "more keys": lambda text: text.replace("}", ', "mine": {"loss": NaN}}').encode(),
    "infinity": lambda text: text.replace('"target": null', '"target": Infinity').encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_the_form_of_a_file_changes_nothing(form: str, tmp_path: Path) -> None:
    plain = write(tmp_path / "plain.jsonl", by_formula(TEN, idle=0.2))
    (other := tmp_path / "other").write_bytes(FORMS[form](plain.read_text()))
    assert said(other) == said(plain)


def test_a_compressed_file_is_read_and_a_cut_one_is_named(tmp_path: Path) -> None:
    plain = write(tmp_path / "plain.jsonl", by_formula(TEN))
    (packed := tmp_path / "rounds.jsonl.gz").write_bytes(gzip.compress(plain.read_bytes()))
    assert said(packed) == said(plain)
    packed.write_bytes(packed.read_bytes()[:-20])
    assert f"No records are in {packed} (Compressed file ended" in said(plain, packed)


def test_folders_and_patterns_find_each_file_once(tmp_path: Path) -> None:
    paths = [write(tmp_path / f"node{m}" / "rounds.jsonl", by_formula(TEN, m)) for m in range(2)]
    (tmp_path / "model.pt").write_bytes(bytes(100))
    assert "come from rank 0 and rank 1" in said(*paths)
    assert said(*paths) == said(tmp_path) == said(tmp_path / "node*" / "*.jsonl", paths[0])


def test_a_copy_and_the_parts_of_a_rotated_file_count_once(tmp_path: Path) -> None:
    records = by_formula(TEN)
    parts = write(tmp_path / "a.jsonl", records[6:]), write(tmp_path / "a.jsonl.1", records[:6])
    whole = write(tmp_path / "b.jsonl", records)
    assert said(*parts) == said(whole) == said(tmp_path)


@pytest.mark.parametrize("torn", ['{"step": 44, "round": 11, "exch', "\0" * 50])
def test_a_run_that_was_killed_in_mid_line_and_resumed_counts_each_round_once(
    torn: str, tmp_path: Path
) -> None:
    (path := tmp_path / "rounds.jsonl").write_text(lines(by_formula(TEN)) + torn)
    assert "10 rounds" in said(path)
    assert f"Skipped 1 unreadable line: {path}:11." in said(path)
    path.write_text(
        path.read_text() + lines(by_formula(range(7, 13), started=2e9, bytes_sent=2000))
    )
    assert "go on at step 28, and repeat 4 rounds" in said(path)
    assert "sent 18 kB, 38% of the 48 kB" in said(path)  # 6 rounds of 1 kB, and 6 of 2
    assert f"{path}:11." in said(path)


def test_a_resumed_run_that_has_not_caught_up_ends_where_it_is(tmp_path: Path) -> None:
    for rank in range(4):
        write(tmp_path / f"first-{rank}.jsonl", by_formula(TEN, rank, workers=4))
    write(tmp_path / "second.jsonl", by_formula([5, 6], started=1e9 + 10))
    assert "6 rounds in 2.4 s, from step 4 to 24." in said(tmp_path)


@pytest.mark.parametrize(
    ("later", "parts"),
    [
        (by_formula([*TEN, 4, 5])[10:], ["5 rounds in 2 s, from step 4 to 20."]),
        (by_formula([1, 2], started=1e9 + 5), ["2 rounds", "leaves out 1 earlier run"]),
        (
            by_formula([11, 12], started=2e9, method="diloco"),
            ["diloco, 2 workers: 12 rounds", "with local_sgd, and changed to diloco by step 44"],
        ),
    ],
    ids=["a load in the process", "another run", "a resume with another method"],
)
def test_later_records_in_one_file(
    later: list[RoundRecord], parts: list[str], tmp_path: Path
) -> None:
    text = said(write(tmp_path / "rounds.jsonl", by_formula(TEN), later))
    assert [each for each in parts if each not in text] == []


def test_ranks_may_share_a_file_and_differ_in_length_and_clock(tmp_path: Path) -> None:
    first, second = by_formula(TEN), by_formula(range(1, 6), 1, started=1e9 + 30)
    shared = write(tmp_path / "all", chain(*zip(first, second, strict=False)), first[5:])
    assert said(shared) == said(write(tmp_path / "0", first), write(tmp_path / "1", second))
    assert "10 rounds" in said(shared)


def test_in_an_elastic_job_a_node_changes_its_rank(tmp_path: Path) -> None:
    survivor = by_formula(range(1, 21), 1)
    alone = [replace(record, rank=0, workers=1) for record in survivor[5:10]]
    write(tmp_path / "dead.jsonl", by_formula(range(1, 6)))
    write(tmp_path / "old.jsonl", survivor[:5], alone, [replace(r, rank=0) for r in survivor[10:]])
    write(tmp_path / "new.jsonl", by_formula(range(11, 21), 1, started=1e9 + 4))
    text = said(tmp_path)
    assert "1 to 2 workers: 20 rounds" in text
    assert "changed to 1 at step 24 and to 2 at step 44" in text
    assert "resumed" not in text


@pytest.mark.parametrize(
    "other",
    [
        {"started": 2e9, "rank": 1},
        {"started": 1e9 + 1},
        {"rank": 1, "method": "diloco"},
        {"rank": 1, "workers": 4},
        {"rank": 1, "distance": 0.5},
    ],
    ids=str,
)
def test_files_of_two_runs_are_refused_by_name(other: dict[str, float], tmp_path: Path) -> None:
    write(tmp_path / "a" / "rounds.jsonl", by_formula(TEN))
    write(tmp_path / "b" / "rounds.jsonl", by_formula(TEN, **other))
    with pytest.raises(ValueError, match=r"of 2 runs: .*a/rounds.jsonl; .*b/rounds.jsonl; give"):
        said(tmp_path)


def test_two_optimizers_that_share_a_file_are_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "gan.jsonl", by_formula(TEN), by_formula(TEN, started=1e9 + 0.1))
    with pytest.raises(ValueError, match="each optimizer write a file of its own"):
        said(path)


@pytest.mark.parametrize(
    ("content", "kind"),
    [
        (b"", "empty"),
        (b'{"step": 1, "loss": 2.3}\n[1]\n3\n', "something else"),
        (OLD[0].replace('"step": 2', '"step": "two"').encode(), "something else"),
        (bytes(range(256)) * 10_000, "something else"),
    ],
    ids=["empty", "other JSON", "wrong type", "binary"],
)
def test_a_file_without_records_is_named(content: bytes, kind: str, tmp_path: Path) -> None:
    (path := tmp_path / "other.jsonl").write_bytes(content)
    with pytest.raises(ValueError, match=rf"in {path} \({kind}\);.*telemetry=JsonLines"):
        said(path)
    write(tmp_path / "rounds.jsonl", by_formula(TEN))
    assert f"No records are in {path} ({kind})." in said(tmp_path)


def test_a_path_without_files_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"has no \*\.jsonl file; give"):
        said(tmp_path)
    with pytest.raises(ValueError, match=r"typo\.jsonl matches no file; give"):
        said(tmp_path / "typo.jsonl")


def test_older_records_count_each_round_once(tmp_path: Path) -> None:
    for repeated in [*OLD[:9], *OLD[5:]], [*chain(*zip(OLD, OLD, strict=True))]:
        (path := tmp_path / "rounds.jsonl").write_text("".join(repeated))
        assert "12 rounds" in said(path)


def test_a_run_may_be_resumed_by_a_newer_release(tmp_path: Path) -> None:
    later = [replace(r, step=2 * r.round) for r in by_formula(range(13, 21), bytes_sent=6000)]
    (path := tmp_path / "rounds.jsonl").write_text("".join(OLD) + lines(later))
    assert "20 rounds, from step 2 to 40. The records come from rank 0." in said(path)
    assert "sent 120 kB" in said(path)


def test_older_files_of_two_runs_are_refused() -> None:
    with pytest.raises(ValueError, match="of 2 runs"):
        said(SAMPLES / "0.1.0")
