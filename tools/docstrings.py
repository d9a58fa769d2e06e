"""Turns what docstrings have of Sphinx into what MkDocs reads: roles, and ``::`` before code."""

from __future__ import annotations

import re
from typing import Any

import griffe

_ROLE = re.compile(r":(?:class|func|meth|mod):`(~?)([\w.]+)`")


class Docstrings(griffe.Extension):
    """An extension of griffe, which reads the package for mkdocstrings."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite the docstring of a module, class, function or attribute."""
        if obj.docstring is not None:
            text = _ROLE.sub(lambda role: _link(obj, *role.groups()), obj.docstring.value)
            text = re.sub(r"^ *::\n", "", text, flags=re.M)
            text = re.sub(r"\s\(contract C\d+\)", "", text)
            obj.docstring.value = re.sub(r"::$", ":", text, flags=re.M)

    def on_function(self, *, func: griffe.Function, **_: Any) -> None:
        """Show the value of a default that is a named constant, such as ``TIMEOUT``."""
        for parameter in func.parameters:
            name = str(parameter.default)
            if name.isupper() and name in func.module.members:
                parameter.default = func.module[name].value


def _link(obj: griffe.Object, short: str, name: str) -> str:
    """Return a link to what a role names; plain code where it is on no page."""
    try:
        target = obj.resolve(name)
    except griffe.NameResolutionError:
        target = name
    text = name.rsplit(".", 1)[-1] if short else name
    return f'<autoref identifier="{target}" optional><code>{text}</code></autoref>'
