"""The documents are true: their code runs, links lead somewhere, and names are in the code."""

import ast
import json
import re
import runpy
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from statistics import fmean, stdev

import pytest
import yaml

from benchmarks.common import store
from benchmarks.nodes import launchers
from benchmarks.papers import report as papers
from benchmarks.papers.comparisons import AS_IN_PAPER, TUNED_DDP, TUNED_DPPF
from benchmarks.quality import tables as quality
from benchmarks.race import report as race
from consensus_opt.cli import main
from consensus_opt.engines.deepspeed import block
from tests.docs import training_script

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "consensus_opt"
PAGES = sorted((ROOT / "docs").rglob("*.md"))
GUIDES = [ROOT / "CONTRIBUTING.md", *PAGES]
READMES = [ROOT / folder / "README.md" for folder in ("", "examples", "benchmarks")]
DOCUMENTS = [*READMES, ROOT / "CHANGELOG.md", *GUIDES]
EXTENSIONS = sorted((ROOT / "tests" / "docs" / "extensions").glob("*.py"))
RESULTS = (ROOT / "docs" / "results.md").read_text()
BENCHMARKS = (ROOT / "benchmarks" / "README.md").read_text()
STAND_ALONE = ("CONTRIBUTING.md", "design.md")
"""Documents for developers, whose code imports all that it uses."""
IMPORT = re.compile(r"^[+ ]*from (consensus_opt[\w.]*) import (\([^)]*\)|.+)$", re.M)


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix().removeprefix("docs/")


of_each_document = pytest.mark.parametrize("path", DOCUMENTS, ids=name_of)


def examples() -> list[object]:
    """The Python blocks of the guides, named after the headings above them."""
    sections = [
        (name_of(path), *section.split("\n", 1))
        for path in GUIDES
        for section in re.split(r"^##? ", path.read_text(), flags=re.M)[1:]
    ]
    return [
        pytest.param(name, code, id=f"{name}: {heading}")
        for name, heading, text in sections
        for code in re.findall(r"^```python\n(.*?)^```", text, re.M | re.S)
    ]


@pytest.mark.parametrize(("page", "code"), examples())
def test_an_example_runs_as_it_stands(
    page: str, code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those for engines need a launcher: they are read, and the next test looks up their names."""
    compile(code, page, "exec")
    if "consensus_opt.integrations" in code:
        return
    script = {} if page in STAND_ALONE else training_script.names("ConsensusOptimizer(" not in code)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "example.py").write_text(code)
    runpy.run_path("example.py", script)


@pytest.mark.parametrize("path", EXTENSIONS, ids=lambda path: path.stem)
def test_an_extension_that_contributing_links_to_runs(path: Path) -> None:
    assert f"({name_of(path)})" in (ROOT / "CONTRIBUTING.md").read_text()
    runpy.run_path(str(path))


@of_each_document
def test_what_is_imported_from_the_package_is_there(path: Path) -> None:
    for module, imported in IMPORT.findall(path.read_text()):
        for name in re.findall(r"\w+", re.sub(r" as \w+|#.*", "", imported)):
            assert name in names_in(module), f"from {module} import {name}"


def names_in(module: str) -> set[str]:
    """What a module defines; adapters are read, not run, for their engines may be missing."""
    source = ROOT / module.replace(".", "/")
    inside = {path.stem for path in source.glob("*")} if source.is_dir() else set()
    if "integrations" not in module:
        return inside | {*dir(import_module(module))}
    source = source / "__init__.py" if source.is_dir() else source.with_suffix(".py")
    body = ast.parse(source.read_text()).body
    imported = [alias for node in body if isinstance(node, ast.ImportFrom) for alias in node.names]
    return inside | {getattr(node, "name", "") for node in (*body, *imported)}


@of_each_document
def test_links_lead_to_files_and_headings(path: Path) -> None:
    for link in re.findall(r"\]\((?!https?:)([^)]+)\)", path.read_text()):
        name, _, anchor = link.partition("#")
        target = path.parent / name if name else path
        assert target.exists(), link
        on_the_site = target.resolve().is_relative_to(ROOT.resolve() / "docs")
        assert on_the_site or path not in PAGES, link
        assert not anchor or anchor in anchors(target), link


def anchors(path: Path) -> set[str]:
    """The headings of a document, as links name them."""
    headings = re.findall(r"^#+ (.+)$", path.read_text(), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@of_each_document
def test_names_in_a_table_are_in_the_file_beside_them(path: Path) -> None:
    for row in re.findall(r"^\| .+ \|$", path.read_text(), re.M):
        quoted = re.findall(r"`([\w./]+)`", " ".join(row.split(" | ")[:2]))
        files = [ROOT / name for name in quoted if name.endswith(".py") and "/" in name]
        names = [name for name in quoted if re.fullmatch(r"\w+", name)]
        assert all(name in file.read_text() for name in names for file in files), row


def test_messages_in_troubleshooting_are_those_of_the_code() -> None:
    """A quotation in backticks is a part of a message, with ``…`` for what is filled in."""
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    known = "\n".join(messages())
    quoted = re.findall(r"^> `(.+)`$", page, re.M)
    assert len(quoted) >= 10
    assert [message for message in quoted if message not in known] == []


def test_pages_that_the_code_names_exist() -> None:
    for folder in ("consensus_opt", "benchmarks", "examples"):
        for path in (ROOT / folder).rglob("*.py"):
            named = re.findall(r"\bdocs/[\w/-]+\.md", path.read_text())
            assert [page for page in named if not (ROOT / page).exists()] == [], path


def test_no_message_needs_a_clone() -> None:
    for path in PACKAGE.rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        constants = {node for node in nodes if isinstance(node, ast.Constant)} - docstrings
        assert [each.value for each in constants if ".md" in str(each.value)] == [], path


def messages() -> Iterator[str]:
    """All texts of the package, with ``…`` where an f-string fills something in."""
    for path in PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.JoinedStr):
                yield "".join(
                    str(part.value) if isinstance(part, ast.Constant) else "…"
                    for part in node.values
                )
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


@pytest.mark.parametrize(
    ("method", "baseline"), [(TUNED_DPPF, TUNED_DDP), (AS_IN_PAPER, "the pull alone")]
)
@pytest.mark.parametrize("model", ["resnet", "vit"])
def test_the_gains_of_dppf_in_the_text_are_those_of_the_results(
    model: str, method: str, baseline: str
) -> None:
    runs = store.read(ROOT / "benchmarks" / "results" / "papers.json")

    def accuracy(name: str, seed: int) -> float:
        return store.select(runs, comparison=f"fitted_{model}", method=name, seed=seed)[0]["test"]

    gains = [accuracy(method, seed) - accuracy(baseline, seed) for seed in (1, 2, 3)]
    text = re.sub(r"^\|.*", "", BENCHMARKS, flags=re.M)
    assert f"{fmean(gains):.1f} ± {stdev(gains):.1f} " in text


def test_the_tables_of_the_papers_are_those_of_the_results() -> None:
    runs = store.read(ROOT / "benchmarks" / "results" / "papers.json")
    left_out = r"\| [^|]*(underfits|fits its images|: tries) \|"
    shown = [table for table in papers.tables(runs) if not re.match(left_out, table)]
    (longest,) = (table for table in shown if table.startswith("| ResNet-20"))
    assert [table in RESULTS + BENCHMARKS for table in shown if table != longest] == [True] * 2
    assert (longest.count("| -0.2 ± "), longest.count("| DDP | 88.9 ± ")) == (2, 1)
    assert "ended 0.2 points\n  below DDP's 88.9 %" in RESULTS
    assert papers.regularized(runs) in BENCHMARKS


@pytest.mark.parametrize(
    ("table", "file", "page"),
    [
        (quality.defaults, "quality.json", RESULTS),
        (quality.of_factors, "low_rank_gradients.json", RESULTS),
        (race.jobs, "race.json", RESULTS),
        (race.trials, "race.json", BENCHMARKS),
        (launchers.table, "launchers.json", RESULTS),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_a_table_is_that_of_the_results(table: Callable[..., str], file: str, page: str) -> None:
    runs = store.read(ROOT / "benchmarks" / "results" / file)
    assert runs
    assert f"\n\n{table(runs)}\n\n" in page


def test_the_table_of_variants_has_the_results() -> None:
    runs = store.read(ROOT / "benchmarks" / "results" / "quality.json")
    assert "(tolerance=2)` | -0.037 ± 0.012 | 1/33; 12% | 3 |" in quality.variants(runs)


def test_each_page_is_in_the_navigation() -> None:
    def leaves(entry: object) -> Iterator[object]:
        if isinstance(entry, dict | list):
            for each in entry.values() if isinstance(entry, dict) else entry:
                yield from leaves(each)
        else:
            yield entry

    navigation = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    assert sorted(leaves(navigation)) == [name_of(path) for path in PAGES]  # type: ignore[type-var]


def test_the_configurations_in_the_guide_to_deepspeed_give_their_methods() -> None:
    page = (ROOT / "docs" / "guides" / "deepspeed.md").read_text()
    configs = [json.loads(text) for text in re.findall(r"^```json\n(.*?)^```", page, re.M | re.S)]
    configs += [{"consensus": json.loads(text)} for text in re.findall(r'`({"method".*?)`', page)]
    names = {block.consensus(config, workers=2)[0].name for config in configs}
    assert names == {"auto", "dppf", "controlled_streaming", "consensus_control"}


def test_the_plan_on_the_page_begins_as_its_command_prints(
    capsys: pytest.CaptureFixture[str],
) -> None:
    page = (ROOT / "docs" / "choosing.md").read_text()
    (command,) = re.findall(r"^consensus-opt (plan [^`]*)", page, re.M)
    assert main(command.replace("\\", "").split()) == 0
    (shown,) = re.findall(r"^```text\n(.*?)^```", page, re.M | re.S)
    assert "\nUse " in shown
    shown_lines = shown.splitlines()
    printed_lines = capsys.readouterr().out.splitlines()[: len(shown_lines)]
    cost = re.compile(r" +([+-]?[\d.]+)")
    for printed, line in zip(printed_lines, shown_lines, strict=True):
        if "(" not in line:
            assert printed == line
            continue
        # This line names one of our methods, whose costs may have fallen.
        assert cost.sub(" N", printed) == cost.sub(" N", line)
        for now, on_page in zip(cost.findall(printed), cost.findall(line), strict=True):
            assert float(now) <= float(on_page), printed


def test_the_slurm_job_on_the_page_is_that_of_the_examples() -> None:
    job = (ROOT / "examples" / "launch" / "slurm.sbatch").read_text()
    assert job in (ROOT / "docs" / "clusters.md").read_text()
