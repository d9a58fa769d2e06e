"""Methods from DeepSpeed's ``"consensus"`` block, a configuration file or a command line."""

from collections.abc import Mapping
from typing import Any

from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import RECIPES as RECIPES
from consensus_opt.methods.description.reading import read_method

MethodLike = str | dict[str, Any] | Method


def method_from_json(settings: Mapping[str, Any] | str) -> Method:
    """Return the method that these settings describe, in the form of DeepSpeed's block.

    ::

        method_from_json({"method": "dppf", "lam": {"type": "Constant", "value": 0.5}})

    Raises:
        ValueError: If a key is unknown or missing, or a value is not allowed.
    """
    return read_method(settings, "the description")


def as_method(given: MethodLike) -> Method:
    """Return the method that a framework was given as ``method=``."""
    return given if isinstance(given, Method) else read_method(given, "method")
