"""The files that workers have saved beside the checkpoint of a framework."""

from typing import Any


def upgrade_lightning_worker(state: dict[str, Any]) -> dict[str, Any]:
    """Rename the parts of a file up to release 0.7.0, which had the keys of Lightning's own."""
    if "optimizer_states" not in state:
        return state
    optimizers = {f"optimizer {i}": each for i, each in enumerate(state["optimizer_states"])}
    return {"model 0": state["state_dict"], **optimizers}
