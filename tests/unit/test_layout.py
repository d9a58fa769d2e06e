"""Names and imports within the layers; `make lint` checks the order of the layers themselves."""

import ast
from collections import defaultdict
from pathlib import Path

import networkx as nx

import consensus_opt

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


def test_no_modules_import_each_other() -> None:
    graph = nx.DiGraph({module: imported_by(path) for module, path in SOURCES.items()})
    assert [group for group in nx.strongly_connected_components(graph) if len(group) > 1] == []


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def test_no_file_or_folder_has_a_private_name() -> None:
    assert [name for name in SOURCES if any(map(is_private, name.split(".")))] == []


def is_our_module(dotted: str) -> bool:
    package, _, inside = dotted.partition(".")
    return package == "consensus_opt" and (not inside or inside in SOURCES)


def private_names_used_by(source: str) -> set[str]:
    """The private module-level names of ours that code imports, or reaches through their module."""
    nodes = list(ast.walk(ast.parse(source)))
    meanings = defaultdict(set)  # two functions may import different things under one name
    meanings["consensus_opt"].add("consensus_opt")
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                meanings[alias.asname or alias.name].add(prefix + alias.name)

    used = set().union(*meanings.values())
    for node in nodes:
        if isinstance(node, ast.Attribute):
            first, _, rest = ast.unparse(node).partition(".")
            used |= {f"{meaning}.{rest}" for meaning in meanings[first]}

    found = set()
    for dotted in used:
        module, _, name = dotted.rpartition(".")
        if is_private(name) and is_our_module(module):
            found.add(dotted)
    return found


def test_no_module_uses_a_private_name_of_another() -> None:
    uses = [
        f"{path.relative_to(PACKAGE)} uses {name}"
        for path in PACKAGE.rglob("*.py")
        for name in private_names_used_by(path.read_text())
    ]
    assert uses == []


def test_a_private_name_is_found_however_it_is_imported() -> None:
    for source in (
        "from consensus_opt.errors import _secret as plain",
        "from consensus_opt import errors; errors._secret()",
        "import consensus_opt.errors; consensus_opt.errors._secret()",
        "def late(): import consensus_opt.errors as other; other._secret.clear()",
    ):
        assert private_names_used_by(source) == {"consensus_opt.errors._secret"}, source
