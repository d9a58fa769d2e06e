"""A DeepSpeed job as in ``applications.py``, for the prefix with ``local_sgd(2)``."""

import sys
from typing import Any

import torch
import torch.distributed as dist

from consensus_opt.prefix import patches
from consensus_opt.prefix.options import Options
from tests.prefix.applications import FOLDER, ZERO, are_workers_identical, case
from tests.prefix.auto_applications import loss_of, network


def restart(method: str) -> None:
    patches.switch_on(Options.parse(f"replica-size=auto,method={method.encode().hex()}"))


def fit(engine: Any, is_sorted: bool = False) -> str:
    """Return "=" for each step after which the workers are equal, and "x" for the others."""
    marks = ""
    rank = dist.get_rank()
    for number in range(13):
        engine.backward(loss_of(engine, rank, number, rank if is_sorted else None))
        engine.step()
        marks += "=" if are_workers_identical(engine) else "x"
    return marks


def deepspeed() -> None:
    import deepspeed

    def start(name: str, **zero: Any) -> Any:
        case(name, rank)
        model = network()
        model[0].requires_grad_(name == "offload")
        config = ZERO | {"zero_optimization": {"stage": 2, **zero}}
        config["zero_force_ds_cpu_optimizer"] = False
        inner = torch.optim.AdamW(model.parameters())
        return deepspeed.initialize(model=model, optimizer=inner, config=config)[0]

    deepspeed.init_distributed("gloo")
    rank = dist.get_rank()
    engine = start("frozen")
    assert fit(engine).endswith("=x=x")
    frozen = next(engine.parameters())
    mean = frozen + 0.15
    frozen.data += 0.1 * (1 + rank)  # as the merge of an adapter does
    assert fit(engine).endswith("====")
    torch.testing.assert_close(frozen.data, mean)
    engine.save_checkpoint(FOLDER)

    restart("local_sgd(2)")
    engine = start("a resume")
    engine.load_checkpoint(FOLDER)
    assert set(fit(engine)) == {"="}

    restart("controlled_streaming")
    engine = start("offload", offload_optimizer={"device": "cpu"})
    assert set(fit(engine, is_sorted=True)) == {"="}


if __name__ == "__main__":
    globals()[sys.argv[-2]]()
