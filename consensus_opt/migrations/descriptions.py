"""The descriptions of methods in earlier formats.

Those of format 16 name each class with its module. Up to format 17, a job with ``auto()`` saved the
method that it had chosen, which may have local steps, with its ``decision`` in the field ``auto``.
"""

import json
from typing import Any


def upgrade_description(text: str) -> str:
    """Return a saved description in today's form, which it may have already."""
    saved = _without_modules(text)
    if "decision" in (auto := saved.get("auto") or {}):
        settings = {name: value for name, value in auto.items() if name != "decision"}
        checks = saved.get("check_identical", True)
        saved = {"type": "Method", "gradient_bits": 4, "check_identical": checks, "auto": settings}
    return json.dumps(saved)


def is_choice_of_first_method(text: str) -> bool:
    """Tell whether it is a choice of the ``auto()`` with which a job began, and so no change."""
    decision = (_without_modules(text).get("auto") or {}).get("decision")
    return bool(decision and decision["is_initial"])


def _without_modules(text: str) -> Any:
    saved = json.loads(text)
    return _upgraded(saved) if "class" in saved else saved


def _upgraded(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_upgraded, value))
    if not isinstance(value, dict) or "object" in value:
        return value
    path = value.get("class") or value["optimizer"]
    arguments = {name: _upgraded(each) for name, each in value["arguments"].items()}
    if "gradient_bits" in arguments:
        arguments.pop("column_scales", None)
        control, timing = (arguments[name].get("type") for name in ("control", "timing"))
        is_long = (control, timing) == ("Steering", "PostLocal")
        arguments["round_trip"] = arguments["timing"]["period"] if is_long else 1
    if path.startswith(("consensus_opt.", "torch.optim.")):
        return {"type": path.partition(":")[2], **arguments}
    return {"type": path, "params": arguments}
