"""The layers of the package: each imports only from those below it (docs/design.md)."""

from __future__ import annotations

import ast
from pathlib import Path

import networkx as nx

import consensus_opt

LAYERS = (
    "cli",
    "integrations",
    "simulation",
    "checkpoint",
    "sharpness",
    "optimizer",
    "quantized",
    "elastic",
    "rounds",
    "methods",
    "backends",
    "transports",
    "topology",
    "errors",
    "patching",
    "deprecation",
)
"""From the top down."""
PACKAGE = Path(consensus_opt.__file__).parent
SOURCES = {
    ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
    if path.name not in ("__init__.py", "__main__.py") or path.parent != PACKAGE
}


def imported_by(path: Path) -> set[str]:
    """The modules of the package that a file imports, at its top or inside a function."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {(alias.name, alias.name) for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            names |= {(f"{node.module}.{alias.name}", node.module) for alias in node.names}
    inside = [
        [name.removeprefix("consensus_opt.") for name in pair]
        for pair in names
        if pair[0].startswith("consensus_opt.")
    ]
    return {name if name in SOURCES else module for name, module in inside} & SOURCES.keys()


def layer(module: str) -> int:
    return LAYERS.index(module.partition(".")[0])


def test_there_are_only_these_layers() -> None:
    assert {module.partition(".")[0] for module in SOURCES} == set(LAYERS)


def test_each_layer_imports_only_from_those_below_it() -> None:
    pairs = [(module, used) for module, path in SOURCES.items() for used in imported_by(path)]
    assert len(pairs) > 300
    assert [(module, used) for module, used in pairs if layer(used) < layer(module)] == []


def test_no_modules_import_each_other() -> None:
    graph = nx.DiGraph({module: imported_by(path) for module, path in SOURCES.items()})
    assert [group for group in nx.strongly_connected_components(graph) if len(group) > 1] == []
