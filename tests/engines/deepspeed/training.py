"""What each rank runs in the tests of training with DeepSpeed's engines.

Results are what the engine did; what it should have done is in test_deepspeed.py.
"""

import json
from pathlib import Path
from typing import Any

import deepspeed
import torch
import torch.distributed as dist

from consensus_opt.engines.deepspeed.optimizer import EngineOptimizer
from consensus_opt.integrations.deepspeed import consensus_of, initialize
from tests.engines.deepspeed.rank import (
    DTYPES,
    MEAN,
    RESUMED,
    STEPS,
    config,
    error,
    loss_of,
    make,
    masters,
    overflow,
    rounded,
    sgd,
    train,
    weights,
)
from tests.support.engines import freeing, is_lowest_deepspeed
from tests.support.launchers import Checks
from tests.support.problems import mlp

CHECKS = Checks()
MIX_FIRST = {"method": "dsgd_ac", "topology": "ring", "lr_reference": 0.2}
PHI = {"method": "consensus_control", "topology": "ring", "during": [0.0, 1.0]}


def trajectory(stage: int, dtype: str, **more: Any) -> dict[str, Any]:
    engine = make(stage, dtype, **more)
    consensus = consensus_of(engine)
    path, agree = [], [rounded(engine)]
    for step in range(STEPS):
        train(engine, [step])
        path.append(masters(engine))
        agree.append(rounded(engine))
    before, outputs = weights(engine), loss_of(engine, 0).item()
    with consensus.averaged():
        averaged, averaged_agree = masters(engine), rounded(engine)
        averaged_outputs = loss_of(engine, 0).item()
    return {
        "path": path,
        "agree": agree,
        "averaged": averaged,
        "averaged_agree": averaged_agree,
        "averaged_changes_outputs": averaged_outputs != outputs,
        "restored": masters(engine) == path[-1] and torch.equal(weights(engine), before),
        "same_outputs": loss_of(engine, 0).item() == outputs,
        "distance": consensus.consensus_distance(),
        "optimizer": type(engine.optimizer).__name__,
    }


@CHECKS.add
def trajectories(folder: Path) -> dict[str, Any]:
    return {f"{s}-{d}": trajectory(s, d) for s in range(4) for d in freeing(DTYPES)}


@CHECKS.add
def accumulates_bf16_in_fp32(folder: Path) -> dict[str, Any]:
    return trajectory(1, "bf16", data_types={"grad_accum_dtype": "fp32"})


@CHECKS.add
def gradient_targets(folder: Path) -> dict[str, Any]:
    kinds = {
        f"{stage}-{dtype}": targets(stage, dtype, 0.0)
        for stage, dtype in freeing([*RESUMED, (0, "fp16")])
    }
    return kinds | {"clipped": [targets(stage, "fp32", 0.01)[0] for stage in (0, 2)]}


def targets(stage: int, dtype: str, clipping: float) -> list[float | None]:
    records: list[Any] = []
    block = {**PHI, "telemetry": records.append}
    train(make(stage, dtype, consensus=block, gradient_clipping=clipping), range(STEPS))
    return [record.target for record in records]


@CHECKS.add
def clipped_streaming(folder: Path) -> dict[str, str]:
    found = {}
    for stage, limit in freeing([(0, 0.01), (2, 0.01), (3, 0.01), (2, 100.0)]):
        engine = make(stage, consensus={"method": "controlled_streaming"}, gradient_clipping=limit)
        found[f"{stage} {limit}"] = consensus_of(train(engine, range(10))).method.name
    return found


@CHECKS.add
def no_norm(folder: Path) -> str:
    try:
        make(1, consensus=PHI, zero={"compute_grad_norm": False})
    except ValueError as error:
        return str(error)
    return ""


@CHECKS.add
def quadratic_sync(folder: Path) -> dict[str, Any]:
    """Periods that follow a falling learning rate, and a record of each round in a file."""
    model = mlp()
    optimizer = sgd(model.parameters())
    file = folder / "rounds.jsonl"
    engine = initialize(
        model=model,
        optimizer=optimizer,
        lr_scheduler=torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7),
        config=config(
            consensus={
                "method": "quadratic_sync",
                "coefficient": 0.1,
                "min_period": 1,
                "telemetry": str(file),
            }
        ),
    )[0]
    train(engine, range(12))
    dist.barrier()
    lines = file.read_text().splitlines()
    return {"steps": [json.loads(line)["step"] for line in lines], "weights": masters(engine)}


@CHECKS.add
def r143(folder: Path) -> dict[str, Any]:
    engine = make(3, "bf16", zero={"stage3_param_persistence_threshold": 0})
    train(engine, range(2))
    consensus_of(engine).synchronize()
    outside = [parameter.numel() for parameter in engine.module.parameters()]
    return {"outside": outside, "masters": masters(engine), "agree": rounded(engine)}


@CHECKS.add
def r150(folder: Path) -> dict[str, Any]:
    engine = make(consensus=MEAN, gradient_accumulation_steps=4)
    seen = []
    for step in range(8):
        before = masters(engine)
        train(engine, [step])
        seen.append([consensus_of(engine).clock, masters(engine) != before])
    first = make(consensus=MIX_FIRST, gradient_accumulation_steps=4)
    mixed = []
    for step in range(8):
        before = masters(first)
        train(first, [step])
        mixed.append([consensus_of(first).clock, masters(first) != before])
    own = make(consensus=MEAN, gradient_accumulation_steps=4, managed_gradient_accumulation=False)
    for step in range(8):
        own.backward(loss_of(own, step))
        if step % 4 == 3 or is_lowest_deepspeed():
            own.step()
    clocks = [consensus_of(own).clock, consensus_of(own).rounds]
    return {
        "seen": seen,
        "mixed": mixed,
        "weights": masters(engine),
        "own": masters(own),
        "own clock": clocks,
    }


@CHECKS.add
def r154(folder: Path) -> dict[str, Any]:
    """Rank 1's loss is infinite in step 2, at each stage."""
    results = {}
    for stage in freeing(range(4)):
        engine, seen = overflow(stage, MEAN, 5)
        results[str(stage)] = {
            **seen,
            "skipped": engine.skipped_steps,
            "masters": masters(engine),
            "agree": rounded(engine),
        }
    return results


@CHECKS.add
def r155(folder: Path) -> dict[str, Any]:
    results = {}
    for dtype in ("bf16", "fp16"):
        engine = make(0, dtype, consensus={"method": "local_sgd", "period": 2})
        parts = []
        for step in range(4):
            train(engine, [step])
            parts.append([masters(engine), rounded(engine)])
        results[dtype] = parts
    return results


@CHECKS.add
def inside_averaged(folder: Path) -> dict[str, Any]:
    engine = make()
    with consensus_of(engine).averaged():
        engine.backward(loss_of(engine, 0))
        save, load = engine.save_checkpoint, engine.load_checkpoint
        calls = (engine.step, lambda: save(str(folder)), lambda: load(str(folder)))
        return {"refused": [error(call) for call in calls]}


@CHECKS.add
def alone(folder: Path) -> dict[str, Any]:
    """A world of one is the inner optimizer."""
    results = {}
    for stage, dtype in freeing(((0, "fp32"), (0, "bf16"), (3, "bf16"))):
        engine = train(make(stage, dtype, consensus={"method": "dppf"}), range(STEPS))
        model = mlp()
        plain = {k: v for k, v in config(stage, dtype).items() if k != "consensus"}
        plain["zero_allow_untested_optimizer"] = True
        other = deepspeed.initialize(model=model, optimizer=sgd(model.parameters()), config=plain)[
            0
        ]
        train(other, range(STEPS))
        results[f"{stage}-{dtype}"] = {
            "ours": weights(engine).tolist(),
            "plain": weights(other).tolist(),
            "clock": consensus_of(engine).clock,
            "kind": isinstance(consensus_of(engine), EngineOptimizer),
        }
    return results
