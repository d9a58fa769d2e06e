"""What errors recommend; tests/engines and tests/frameworks delete names from the libraries."""

from __future__ import annotations

from pathlib import Path

from consensus_opt.patching import TESTED


def test_errors_recommend_the_releases_that_are_pinned() -> None:
    pins = (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()
    assert {f"{library}=={version}" for library, version in TESTED.items()} <= set(pins)
