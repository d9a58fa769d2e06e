"""Writes the API reference in docs/reference from the docstrings: ``make reference``.

The result is plain Markdown and is committed, so that it can be read without building the site. A
page lists what it shows in markers, and only the text between them is replaced::

    <!-- api: dppf checkpoint.save topology.Topology:cycle,mixing -->
    <!-- /api -->

Paths start in ``consensus_opt``. Members of a class follow its colon, and a module stands for its
docstring. griffe parses the sources without importing them, so no backend has to be installed.

Two things are left to ``help()``: a ``Note:`` section, which has internals or what a guide says
too, and the errors of a wrong call, whose messages say what to change.
"""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import griffe

ROOT = Path(__file__).parents[1]
PAGES = sorted((ROOT / "docs" / "reference").glob("*.md"))
WIDTH, CODE_WIDTH = 120, 88

_BLOCK = re.compile(r"(<!-- api:(.*?)-->\n).*?(<!-- /api -->)", re.S)
_ROLE = re.compile(r":(?:class|func|meth|mod):`~?([\w.]+)`")
_UNBREAKABLE = re.compile(r"`[^`]+`| (?=[-+*>#]|\d+\. )")
"""Code, and a space after which a new line would start a list, a quotation or a heading."""
_LISTS = {"parameters": "Arguments", "attributes": "Attributes", "raises": "Raises"}
_PLAIN_TYPES = {"bool", "int", "float", "str"}
_WRONG_CALL = {"TypeError", "ValueError", "RuntimeError", "ImportError"}


def pages() -> dict[Path, str]:
    """Return what each page should contain."""
    package = griffe.load("consensus_opt", search_paths=[ROOT], allow_inspection=False)

    def fill(block: re.Match[str]) -> str:
        entries = re.split(r"(?<!,)\s+", block[2].strip())
        parts = [part for entry in entries for part in _entry(package, entry)]
        return "\n".join([block[1], *(f"{part}\n" for part in parts), block[3]])

    return {page: _BLOCK.sub(fill, page.read_text()) for page in PAGES}


def _entry(package: griffe.Module, entry: str) -> Iterator[str]:
    path, _, names = entry.partition(":")
    obj = package[path]
    if obj.is_module:
        yield from _docstring(obj)
        return
    title = obj.name if obj.is_class else path.removeprefix("integrations.")
    yield f"### {title}"
    if not title.endswith("Error"):  # users catch them, and do not construct them
        yield _signature(obj, f"consensus_opt.{path}")
    yield from _docstring(obj)
    members = [obj.all_members[name] for name in re.findall(r"\w+", names)]
    brief = [member for member in members if "\n" not in member.docstring.value]
    if brief:
        yield "Members:"
        yield "\n".join(
            _item(f"`{_call(each, each.name)}`", each.docstring.value) for each in brief
        )
    for member in members:
        if member not in brief:
            yield f"#### `{_call(member, member.name)}`"
            yield from _docstring(member)


def _signature(obj: griffe.Object, name: str) -> str:
    call = _call(obj, name)
    if len(call) > CODE_WIDTH:
        arguments = ", ".join(each.replace(" ", "\0") for each in _arguments(obj))
        lines = textwrap.fill(arguments, CODE_WIDTH - 4, break_on_hyphens=False).replace("\0", " ")
        call = f"{name}(\n{textwrap.indent(lines, '    ')}\n)"
    return f"```py\n{call}\n```"


def _call(obj: griffe.Object, name: str) -> str:
    return name if obj.is_attribute else f"{name}({', '.join(_arguments(obj))})"


def _arguments(obj: griffe.Object) -> Iterator[str]:
    kinds, has_star = griffe.ParameterKind, False
    for each in obj.parameters:
        if each.name == "self":
            continue
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(each.kind)
        if each.kind is kinds.keyword_only and not has_star:
            yield "*"
        has_star |= each.kind in (kinds.keyword_only, kinds.var_positional)
        if stars or each.default is None:
            yield f"{stars or ''}{each.name}"
        else:
            yield f"{each.name}={_default(str(each.default), obj.module)}"


def _default(text: str, module: griffe.Module) -> str:
    """Return a default; for a named constant, such as ``TIMEOUT``, its value."""
    if text.isupper() and text.isidentifier():
        text = str(module[text].value) if text in module.members else "..."
    return text.replace("'", '"')


def _docstring(obj: griffe.Object) -> Iterator[str]:
    for section in obj.docstring.parse("google", warnings=False, returns_multiple_items=False):
        kind = section.kind.value
        if kind == "text":
            yield from _paragraphs(section.value)
        elif kind == "returns":
            yield _wrap(f"Returns: {section.value[0].description}")
        elif items := _listed(section):
            yield f"{_LISTS[kind]}:"
            yield "\n".join(_item(_label(each), each.description) for each in items)


def _listed(section: griffe.DocstringSection) -> list[griffe.DocstringElement]:
    """Return the items of a section that the reference shows."""
    if section.title == "Note":
        return []
    if section.kind.value == "raises":
        return [each for each in section.value if str(each.annotation) not in _WRONG_CALL]
    return list(section.value)


def _label(item: griffe.DocstringElement) -> str:
    name, annotation = getattr(item, "name", None), item.annotation
    if name is None:  # an exception
        return f"`{annotation}`"
    is_useful = annotation and str(annotation) != "Any" and not name.startswith("*")
    if str(annotation) in _PLAIN_TYPES and getattr(item, "value", None) is not None:
        is_useful = False  # the default in the signature shows it
    return f"`{name}` (`{annotation}`)" if is_useful else f"`{name}`"


def _paragraphs(text: str) -> Iterator[str]:
    for paragraph in re.split(r"\n\n(?! {4})|(?<=::)\n\n", text):
        if paragraph.startswith("    "):
            language = "py" if "(" in paragraph else "text"
            yield f"```{language}\n{textwrap.dedent(paragraph)}\n```"
        elif re.match(r"- |1\. ", paragraph):
            yield "\n".join(_wrap(item, "  ") for item in re.split(r"\n(?! )", paragraph))
        elif paragraph != "::":
            yield _wrap(re.sub("::$", ":", paragraph))


def _item(label: str, description: str) -> str:
    return _wrap(f"- {label}: {description}", "  ")


def _wrap(text: str, indent: str = "") -> str:
    """Turn reStructuredText into Markdown, and break its lines anew."""
    text = _ROLE.sub(r"`\1`", " ".join(text.split()).replace("``", "`"))
    text = re.sub(r" \(contract C\d+\)", "", text)
    text = _UNBREAKABLE.sub(lambda found: found[0].replace(" ", "\0"), text)
    lines = textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    return lines.replace("\0", " ")


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
