"""What each rank runs in the tests of weights that are loaded without the optimizer's state."""

import copy
import pickle
from pathlib import Path
from typing import Any

import deepspeed
import pytest
import torch

from consensus_opt.integrations.deepspeed import consensus_of
from tests.engines.deepspeed.rank import loss_of, rank, train, weights
from tests.engines.deepspeed.scripts import start
from tests.support.engines import freeing
from tests.support.launchers import Checks
from tests.support.problems import mlp
from tests.support.thoroughness import paired

CHECKS = Checks()
DILOCO = {"method": "diloco", "period": 2}
MEMORIES = {
    "diloco": DILOCO,
    "slowmo": {"method": "slowmo", "period": 2},
    "easgd": {"method": "easgd", "period": 2},
    "streamed": {"method": "streaming"},
    "one bit": {"method": "controlled_streaming"},
    "delayed": {"method": "local_sgd", "period": 2, "delay": 1},
    "overlapped": {"method": "local_sgd", "period": 1, "overlap": True},
    "compressed": {"method": "local_sgd", "period": 2, "compress": "int8"},
}
WAYS = ("module only", "no optimizer", "module", "engine", "load_module_state_dict")


def load(engine: Any, way: str, place: Path, state: dict[str, Any]) -> None:
    if way == "module only":
        engine.load_checkpoint(place, "first", load_module_only=True, load_optimizer_states=False)
    elif way == "no optimizer":
        engine.load_checkpoint(place, "first", load_optimizer_states=False)
    else:
        with deepspeed.zero.GatheredParameters(list(engine.parameters()), modifier_rank=0):
            if way == "module":
                if rank() == 0 or engine.zero_optimization_stage() < 3:
                    engine.module.load_state_dict(state)
            elif way == "engine":
                engine.load_state_dict({f"module.{name}": value for name, value in state.items()})
            else:
                engine.load_module_state_dict({"module": state})
        getattr(engine.optimizer, "refresh_fp32_params", lambda: None)()


@CHECKS.add
def weights_alone(folder: Path) -> dict[str, float]:
    """How far the loaded weights move in steps without gradients."""
    cases = [(name, 0, "fp32", 1) for name in MEMORIES]
    cases += [("diloco", 0, "bf16", 1), ("diloco", 2, "fp32", 2), ("diloco", 3, "fp32", 2)]
    moved = {}
    for name, stage, dtype, size in freeing(cases):
        engine = start(MEMORIES[name] | {"replica_size": size}, stage, dtype)
        place, first = folder / f"{name} {stage} {dtype}", weights(engine)
        engine.save_checkpoint(place, "first", save_latest=False)
        for way in [way for each, way in paired(MEMORIES, WAYS, whole=1) if each == name]:
            load(train(engine, range(2)), way, place, mlp().state_dict())
            moved[f"{place.name}, {way}"] = float((after_idle_steps(engine) - first).abs().max())
    return moved


def after_idle_steps(engine: Any) -> torch.Tensor:
    for _ in range(2):
        engine.backward(0 * loss_of(engine, 0))
        engine.step()
    return weights(engine)


@CHECKS.add
def replaced(folder: Path) -> dict[str, torch.Tensor]:
    """New weights are written through ``.data``, or loaded and evaluated during a delayed round."""
    written = train(start(DILOCO, 2), range(2))
    for own, new in zip(written.module.parameters(), mlp(5).parameters(), strict=True):
        own.data.copy_(new)
    written.optimizer.refresh_fp32_params()
    found = {"written": after_idle_steps(written)}
    loaded = train(start(MEMORIES["delayed"], 2), range(2))
    loaded.module.load_state_dict(mlp(5).state_dict())
    with consensus_of(loaded).averaged():
        found["evaluated"] = weights(loaded)
    return found | {"after the evaluation": weights(loaded)}


@CHECKS.add
def loaded_apart(folder: Path) -> Any:
    """The consensus distance at once and ten rounds later; workers load different weights."""
    engine = train(start(DILOCO, 2), range(3))
    engine.save_checkpoint(folder / "apart")
    engine.load_checkpoint(folder / "apart", load_module_only=True)
    return [consensus_of(train(engine, range(n))).consensus_distance() for n in (0, 19)]


@CHECKS.add
def swapped(folder: Path) -> dict[int, Any]:
    """Other weights are loaded and evaluated, and then the worker's own again."""
    found = {}
    for stage in freeing((0, 2)):
        engine = train(start(DILOCO, stage), range(3))
        own = copy.deepcopy(engine.module.state_dict())
        for layer, other in zip(engine.module, mlp(5), strict=True):
            layer.load_state_dict(other.state_dict())
        pickle.dumps(engine.module[1])  # the hooks that notice loads
        with consensus_of(engine).averaged():
            evaluated = weights(engine)
        engine.module.load_state_dict(own)
        undisturbed = weights(train(start(DILOCO, stage), range(4)))
        found[stage] = evaluated, torch.equal(weights(train(engine, [3])), undisturbed)
    return found


@CHECKS.add
def written_apart(folder: Path) -> dict[int, Any]:
    """Between rounds, each worker evaluates weights of its own that it writes through ``.data``."""
    found = {}
    for stage, block in freeing(((1, MEMORIES["overlapped"]), (3, DILOCO))):
        engine, undisturbed = (train(start(block, stage, "bf16"), range(3)) for _ in range(2))
        own = weights(engine)
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0):
            pass
        assert torch.equal(weights(engine), own), "a block that only reads"
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0):
            before = engine.module[0].weight.data.clone()
            engine.module[0].weight.data.fill_(rank())
        consensus_of(engine).consensus_distance()
        consensus_of(engine).eval()
        evaluated = weights(engine)[:48].unique().tolist()
        consensus_of(engine).train()
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0):
            engine.module[0].weight.data.copy_(before)
        ends = [weights(train(each, range(3, 6))) for each in (engine, undisturbed)]
        found[stage] = evaluated, torch.equal(*ends)
    gathered = deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0)
    with consensus_of(engine).join(), pytest.raises(RuntimeError, match="in one worker"), gathered:
        engine.module.load_state_dict(mlp(5).state_dict())
    with pytest.warns(match="weights that were just loaded resets the outer optimizer"):
        engine.save_checkpoint(folder / "ema")
    return found
