"""What is released: wheel and sdist hold each module once, and run without this checkout.

``make dist`` installs the wheel into a new environment, too.
"""

import ast
import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from email import message_from_bytes
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[2]
MODULES = {path.relative_to(ROOT).as_posix() for path in (ROOT / "consensus_opt").rglob("*.py")}
COMMAND = "consensus_opt_command.py"

C_FILES = {path.relative_to(ROOT).as_posix() for path in (ROOT / "consensus_opt").rglob("*.[ch]")}
NOT_BUILT = shutil.ignore_patterns("*.so", "__pycache__")

RECIPES = ROOT / "consensus_opt" / "methods" / "recipes.py"
SOURCES = " ".join(RECIPES.read_text().split())
"""Where the docstrings name the papers."""


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built from a tree as a ZIP or a clone on Windows has it: each link is a text file."""
    folder, tree = tmp_path_factory.mktemp("dist"), tmp_path_factory.mktemp("tree")
    shutil.copytree(ROOT / "consensus_opt", tree / "consensus_opt", True, NOT_BUILT)
    for name in ("pyproject.toml", "setup.py", COMMAND, "README.md", "LICENSE", "integrations"):
        shutil.copy(ROOT / name, tree, follow_symlinks=False)
    for link in [path for path in tree.rglob("*") if path.is_symlink()]:
        target = os.readlink(link)
        link.unlink()
        link.write_text(target)
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, tree]
    subprocess.run(command, check=True, capture_output=True, timeout=200)
    return folder


def test_wheel_and_sdist_hold_each_module_once(built: Path) -> None:
    (wheel,), (sdist,) = built.glob("*.whl"), built.glob("*.tar.gz")
    in_wheel = zipfile.ZipFile(wheel).namelist()
    with tarfile.open(sdist) as archive:
        in_sdist = [name.split("/", 1)[-1] for name in archive.getnames()]
    for names in in_wheel, in_sdist:
        modules = [name for name in names if name.endswith(".py") and name != "setup.py"]
        assert sorted(modules) == sorted({*MODULES, COMMAND})
        assert {"consensus_opt/py.typed", *C_FILES} <= {*names}


def test_the_wheel_is_the_newest_release_or_a_later_development_version(built: Path) -> None:
    (wheel,) = built.glob("*.whl")
    archives = (ROOT / "tests" / "released").glob("*.*.*.tar.xz")  # not those named by a commit
    newest = max(Version(archive.name.removesuffix(".tar.xz")) for archive in archives)
    version = Version(wheel.name.split("-")[1])
    assert version > newest if version.is_devrelease else version == newest
    assert f"\n## {newest}\n" in (ROOT / "CHANGELOG.md").read_text()


def libraries_in(source: str) -> set[str]:
    """Return what some code imports, at its top or inside a function."""
    nodes = list(ast.walk(ast.parse(source)))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    return {name.partition(".")[0] for name in names} - {*sys.stdlib_module_names, "consensus_opt"}


def test_the_wheel_declares_what_it_imports_and_requires_nothing_else(built: Path) -> None:
    (wheel,) = built.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        (metadata,) = (name for name in archive.namelist() if name.endswith("/METADATA"))
        lines = message_from_bytes(archive.read(metadata)).get_all("Requires-Dist")
    declared = {Requirement(line.replace("-", "_")) for line in lines}
    required = {each.name for each in declared if each.marker is None}
    imported = set().union(*(libraries_in((ROOT / f).read_text()) for f in (*MODULES, COMMAND)))
    assert required <= imported
    assert imported - {each.name for each in declared} == set()


def test_hosted_jobs_call_what_everybody_calls() -> None:
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "tests.yml").read_text())
    steps = [step for job in workflow["jobs"].values() for step in job["steps"]]
    commands = [step["run"] for step in steps if "run" in step]
    assert commands == [".ci/run", 'make dist TAG="$GITHUB_REF_NAME"']


def test_the_citation_names_the_licence_and_the_papers() -> None:
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert {"cff-version", "message", "title", "authors"} <= {*citation}
    assert f'license = "{citation["license"]}"' in (ROOT / "pyproject.toml").read_text()
    assert all(reference["title"] in SOURCES for reference in citation["references"])


def run_from(folder: Path, code: str) -> list[str]:
    """Return the lines that some code prints with the package in this folder, and its doctor."""
    code += "\nfrom consensus_opt.cli import doctor\nprint(doctor.cpu_kernels(200).state)"
    away = {**os.environ, "PYTHONPATH": str(folder), "CONSENSUS_OPT_KERNELS": "1"}
    command = [sys.executable, "-c", code]
    return subprocess.check_output(
        command, cwd=folder, env=away, text=True, timeout=400
    ).splitlines()


def test_the_wheel_runs_without_this_checkout(built: Path, tmp_path: Path) -> None:
    (wheel,) = built.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(tmp_path)
    code = (
        "import consensus_opt.integrations.torch_distributed as module, consensus_opt.cli as cli\n"
        "print(module.__file__)\n"
        "cli.main(['--version'])"
    )
    place, version, kernels = run_from(tmp_path, code)
    assert Path(place).is_relative_to(tmp_path)
    assert wheel.name.startswith(f"{version.replace('consensus-opt ', 'consensus_opt-')}-py3-none-")
    assert kernels == "works"


def test_R079_without_a_compiler_the_sdist_installs_and_quantizes(
    built: Path, tmp_path: Path
) -> None:
    (sdist,) = built.glob("*.tar.gz")
    options = "--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir", "--target"
    command = [sys.executable, "-m", "pip", "install", *options, tmp_path, sdist]
    subprocess.run(command, check=True, env={**os.environ, "CC": "false"}, timeout=200)
    assert not [*tmp_path.rglob("*.so")]
    code = (
        "import torch, warnings\n"
        "from consensus_opt.compression.gradients.self_check import codec_for\n"
        "warnings.simplefilter('error')\n"
        "print(type(codec_for(4, [(0, 9)], torch.device('cpu'))).__name__)"
    )
    assert run_from(tmp_path, code) == ["Codec", "missing"]


def test_R078_of_mpi_only_two_sided_and_collective_calls_are_used() -> None:
    one_sided = {"Win", "Put", "Get", "Accumulate", "Rput", "Rget", "Lock", "Fence"}
    paths = [*(ROOT / "consensus_opt" / "backends" / "mpi").glob("*.py")]
    assert paths
    for path in paths:
        names = {
            n.attr for n in ast.walk(ast.parse(path.read_text())) if isinstance(n, ast.Attribute)
        }
        assert not names & one_sided, path.name
