"""A container's limit bounds the memory that a node counts on."""

from pathlib import Path

import psutil
import pytest

from consensus_opt.backends import memory


def test_a_limit_bounds_the_total_and_what_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "_CGROUPS", [(tmp_path / "memory.max", "anon")])
    (tmp_path / "memory.stat").write_text("anon_thp 7\nanon 300\nfile 500\n")
    (tmp_path / "memory.max").write_text("max\n")
    assert memory.main_memory().total == psutil.virtual_memory().total
    (tmp_path / "memory.max").write_text("1000\n")
    assert memory.main_memory() == (1000, 700)
