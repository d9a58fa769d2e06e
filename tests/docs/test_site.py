"""The reference agrees with the docstrings, and the site builds without a warning."""

import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import consensus_opt
from tools import reference

ROOT = Path(__file__).parents[2]


def headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.+)$", page.read_text(), re.M)


def test_the_reference_is_that_of_the_docstrings() -> None:
    stale = [page.name for page, text in reference.pages().items() if page.read_text() != text]
    assert not stale, "a signature or a docstring has changed: run `make reference`"


def test_the_reference_has_each_public_name() -> None:
    """The components of a `Method` are only named, and left to `help()`."""
    shown = {heading for page in reference.PAGES for heading in headings(page)}
    components = (ROOT / "docs" / "reference" / "methods.md").read_text().split("## Components")[1]
    shown |= set(re.findall(r"`([A-Z]\w+)`", components))
    modules = {"checkpoint", "sharpness", "simulation", "valley"}
    elsewhere = modules | {"Transport"}  # an interface that CONTRIBUTING.md explains
    missing = set(consensus_opt.__all__) - shown - elsewhere
    assert not missing, "add them to an api marker in docs/reference, and run `make reference`"


@pytest.mark.parametrize("page", reference.PAGES, ids=lambda page: page.name)
def test_the_reference_needs_no_site(page: Path) -> None:
    """Git hosts and the site number repeated headings differently, which would break links."""
    assert not re.search(r"^:::|::$|:(class|func|meth|mod):", page.read_text(), re.M)
    assert max(Counter(map(str.lower, headings(page))).values()) == 1


def test_the_site_builds_strictly(tmp_path: Path) -> None:
    pytest.importorskip("zensical", reason="make docs installs it")
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    built = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert built.returncode == 0, built.stdout + built.stderr
    page = (tmp_path / "site" / "reference" / "methods" / "index.html").read_text()
    assert "x_m &lt;- x_m + alpha (x_C - x_m)" in page
    assert "<code>max_bytes</code>" in page
