"""What each rank runs in the tests of DeepSpeed's checkpoints.

Results are what the engine did; what it should have done is in test_deepspeed.py.
"""

import os
import signal
from pathlib import Path
from typing import Any

import deepspeed
import torch

from consensus_opt.integrations.deepspeed import consensus_of
from tests.engines.deepspeed.rank import (
    RESUMED,
    config,
    error,
    make,
    masters,
    rank,
    rounded,
    sgd,
    train,
    weights,
)
from tests.support.engines import freeing
from tests.support.launchers import Checks
from tests.support.problems import mlp

CHECKS = Checks()


@CHECKS.add
def saves(folder: Path) -> dict[str, Any]:
    """Save after 3 of 6 steps, with a round due after 4: resumed, the same bits as without."""
    results = {}
    for stage, dtype in freeing(RESUMED):
        block = {"method": "gossip_sgd", "topology": "one_peer_exponential", "period": 2}
        engine = train(make(stage, dtype, consensus=block), range(3))
        place, state = str(folder / f"{stage}-{dtype}"), {"epoch": 7, "best": [0.5]}
        engine.save_checkpoint(place, client_state=state)
        saved = masters(engine)
        train(engine, range(3, 6))
        resumed = make(stage, dtype, seed=1, consensus=block)
        path, found = resumed.load_checkpoint(place)
        loaded, clock, agree = masters(resumed), consensus_of(resumed).clock, rounded(resumed)
        train(resumed, range(3, 6))
        results[f"{stage}-{dtype}"] = {
            "saved": saved,
            "loaded": loaded,
            "clock": clock,
            "agree": agree,
            "went on": masters(engine),
            "resumed": masters(resumed),
            "client": {key: found[key] for key in state},
            "other keys": "consensus" in found,
            "path": str(Path(path).relative_to(folder)),
            "exchanges": [
                consensus_of(each).state_dict()["consensus"]["exchanges"]
                for each in (engine, resumed)
            ],
        }
    return results


@CHECKS.add
def loads(folder: Path) -> dict[str, Any]:
    """Load what other ranks saved."""
    results = {}
    for stage, dtype in freeing(RESUMED):
        engine = make(stage, dtype, seed=1)
        engine.load_checkpoint(str(folder / f"{stage}-{dtype}"))
        loaded, clock = masters(engine), consensus_of(engine).clock
        train(engine, range(3, 5))
        results[f"{stage}-{dtype}"] = {
            "loaded": loaded,
            "clock": clock,
            "later": consensus_of(engine).clock,
            "finite": bool(weights(engine).isfinite().all()),
        }
    return results


@CHECKS.add
def saved_by_fewer(folder: Path) -> dict[str, Any]:
    """Four workers save, then two under the same tag; what four load then."""
    place = str(folder / "fewer")

    def of(size: int) -> Any:
        return make(0, consensus={"method": "local_sgd", "period": 9, "replica_size": size})

    for size, steps in ((1, range(2)), (2, range(3))):
        train(of(size), steps).save_checkpoint(place, tag="last")
    engine = of(1)
    engine.load_checkpoint(place, tag="last")
    return {"clock": consensus_of(engine).clock, "loaded": weights(engine).tolist()}


class Kill:
    """Kills rank 1 when it is saved."""

    def __reduce__(self) -> Any:
        if rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return int, ()


@CHECKS.add
def killed_while_saving(folder: Path) -> None:
    engine = train(make(2, consensus={"method": "local_sgd", "period": 9}), range(2))
    engine.save_checkpoint(folder / "killed", "last")
    train(engine, [2]).save_checkpoint(folder / "killed", "last", {"end": Kill()})


@CHECKS.add
def after_the_kill(folder: Path) -> dict[str, Any]:
    engine, place = make(2), folder / "killed"
    left = [each.name for each in place.glob(".last*")]
    engine.load_checkpoint(place)
    engine.save_checkpoint(place, "last")
    return {
        "left behind": left,
        "step": engine.global_steps,
        "loaded": masters(engine),
        "after the next save": list(place.glob(".last*")),
    }


@CHECKS.add
def r148(folder: Path) -> dict[str, Any]:
    engine = train(make(), range(1))
    return {
        "refused": error(
            lambda: engine.save_checkpoint(str(folder / "r148"), client_state={"consensus": 1})
        )
    }


@CHECKS.add
def plain_checkpoint(folder: Path) -> dict[str, Any]:
    """What DeepSpeed saved without consensus starts all workers alike."""
    model = mlp(3)
    plain = {key: value for key, value in config().items() if key != "consensus"}
    engine = deepspeed.initialize(model=model, optimizer=sgd(model.parameters()), config=plain)[0]
    engine.save_checkpoint(str(folder / "plain"))
    started = make()
    started.load_checkpoint(str(folder / "plain"), load_module_only=True)
    module_only = masters(started)
    started = make()
    started.load_checkpoint(str(folder / "plain"))
    return {
        "plain": torch.cat([p.detach().flatten() for p in model.parameters()]).tolist(),
        "module only": module_only,
        "all": masters(started),
        "clock": consensus_of(started).clock,
        "dp": engine.dp_world_size,
    }
