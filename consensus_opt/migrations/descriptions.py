"""The descriptions of methods in format 16, which name each class with its module."""

import json
from typing import Any


def upgrade_description(text: str) -> str:
    """Return a saved description in today's form, which it may have already."""
    saved = json.loads(text)
    return json.dumps(_upgraded(saved)) if "class" in saved else text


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
    if path == "consensus_opt.methods._auto:Decision":
        arguments = _decision(arguments)
    if path.startswith(("consensus_opt.", "torch.optim.")):
        return {"type": path.partition(":")[2], **arguments}
    return {"type": path, "params": arguments}


def _decision(saved: dict[str, Any]) -> dict[str, Any]:
    """Drop the times and the schedule of ``auto()``'s surveys, and a risk that is found anew."""
    is_lasting = saved["risk"] in ("overlap", "distance", "data")
    kept = {name: saved[name] for name in ("step", "trust", "is_initial")}
    return kept | {"risk": saved["risk"] if is_lasting else ""}
