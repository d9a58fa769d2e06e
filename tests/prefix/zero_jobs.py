"""DeepSpeed jobs that do not use the package: ``python -m tests.prefix.zero_jobs NAME FOLDER``.

Each job resumes what the one before it has saved, and asserts that it has loaded the same state.
"""

import copy
import os
import shutil
import sys
import warnings
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import deepspeed
import pytest
import torch
import torch.distributed as dist
from deepspeed.utils.tensor_fragment import safe_get_full_fp32_param, safe_get_full_optimizer_state
from torch import nn

from tests.prefix.applications import FOLDER, ZERO, case

RANK = int(os.environ["RANK"])
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


class Setup(NamedTuple):
    stage: int
    optimizer: Any = torch.optim.AdamW
    is_bf16: bool = False
    is_node_local: bool = False
    has_batch_norm: bool = False
    is_offloaded: bool = False


MOMENTUM = partial(torch.optim.SGD, momentum=0.9)
SETUPS = {
    "0": Setup(0, MOMENTUM),
    "1": Setup(1, is_bf16=True),
    "2": Setup(2),
    "3": Setup(3),
    "lr=1e+0 (SGD)": Setup(2, MOMENTUM),
    "stateless": Setup(3, torch.optim.SGD, is_bf16=True),
    "amsgrad": Setup(2, partial(torch.optim.Adam, amsgrad=True)),
    "local": Setup(2, is_node_local=True),
}
OFFLOADED = Setup(2, is_offloaded=True), Setup(3, is_bf16=True, is_offloaded=True)


def network(seed: int) -> nn.Module:
    """It has a frozen layer, a buffer, and sizes that ZeRO has to pad."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 33), nn.Tanh(), nn.Linear(33, 1))
    model[0].requires_grad_(False)
    model.register_buffer("table", torch.randn(3))
    return model


def make(setup: Setup, seed: int = 0, loaded: Any = None, **more: Any) -> Any:
    zero: dict[str, Any] = {"stage": setup.stage, "reduce_bucket_size": 1000}
    zero["stage3_param_persistence_threshold"] = 100  # all but one weight stay gathered
    if setup.is_offloaded:
        zero["offload_optimizer"] = {"device": "cpu"}
    config = ZERO | {
        "zero_optimization": zero,
        "zero_force_ds_cpu_optimizer": False,
        "gradient_accumulation_steps": 2,
        "zero_allow_untested_optimizer": True,
        "bf16": {"enabled": setup.is_bf16},
        "checkpoint": {"use_node_local_storage": setup.is_node_local},
    }
    with deepspeed.zero.Init(config_dict_or_path=config, enabled=setup.stage == 3):
        model = network(seed)
    if setup.has_batch_norm:
        model[2] = nn.BatchNorm1d(33, affine=False)
    groups = [{"params": [*model[n].parameters()], "weight_decay": n / 10} for n in (1, 3)]
    optimizer = setup.optimizer(groups, lr=0.01)
    if loaded is not None:
        optimizer.load_state_dict(loaded)
    with patch.dict(os.environ, {"LOCAL_RANK": "0"} if setup.is_node_local else {}):
        return deepspeed.initialize(model=model, optimizer=optimizer, config=config | more)[0]


def train(engine: Any, until: int) -> Any:
    torch.manual_seed(10 * until + RANK)
    while engine.global_steps < until:
        x = torch.randn(8, 8, dtype=engine.get_data_types()[0])
        engine.backward((engine(x) - x[:, :1]).square().mean())
        engine.step()
    return engine


def own_weights() -> Any:
    """Return a block with the worker's own weights; plain jobs import nothing of ours."""
    supervisor = sys.modules.get("consensus_opt.prefix.local_steps.supervisor")
    return supervisor.own_weights() if supervisor else nullcontext()


def state_of(engine: Any) -> dict[str, Any]:
    with own_weights():
        return _state_of(engine)


def _state_of(engine: Any) -> dict[str, Any]:
    """Return the whole state, as DeepSpeed's own functions gather it, unseen by the prefix."""
    optimizer = engine.basic_optimizer
    states = list(optimizer.state.values())
    assert all(each["step"] == engine.global_steps for each in states if "step" in each)
    keys = sorted({key for each in states for key in each} - {"step"})
    trained = [each for each in engine.parameters() if each.requires_grad]
    if engine.zero_optimization_stage() in (1, 2):
        engine.optimizer._hp_optimizer_states_linked = False  # a step links only the first group
        engine.optimizer._lazy_init_hp_params_optimizer_state()
    if engine.zero_optimization():
        masters = [safe_get_full_fp32_param(each) for each in trained]
        moments = [safe_get_full_optimizer_state(each, key) for each in trained for key in keys]
    else:
        masters = trained
        moments = [optimizer.state[each][key] for each in trained for key in keys]
    with deepspeed.zero.GatheredParameters(list(engine.module[0].parameters())):
        frozen = engine.module[0].weight.detach().clone()
    return {
        "masters": torch.cat([each.detach().flatten() for each in masters]),
        "moments": copy.deepcopy(moments),
        "frozen": frozen,
        "buffer": engine.module.table.clone(),
        "decay": [group["weight_decay"] for group in optimizer.param_groups],
        "counts": [engine.global_steps, engine.global_samples],
    }


def of_all_ranks(value: Any) -> list[Any]:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def are_identical(engine: Any) -> bool:
    first, *others = of_all_ranks(state_of(engine)["masters"])
    return all(torch.equal(first, each) for each in others)


def evaluate(engine: Any) -> list[list[float]]:
    engine.eval()
    with torch.no_grad():
        result = engine(torch.eye(8, dtype=engine.get_data_types()[0])).tolist()
    engine.train()
    return result


def evaluates_alike(engine: Any) -> bool:
    """Tell whether all ranks get the same result from the same data."""
    first, *others = of_all_ranks(evaluate(engine))
    return all(each == first for each in others)


def read(engine: Any) -> torch.Tensor:
    """Return the trained weights as a script reads them."""
    trained = [each for each in engine.parameters() if each.requires_grad]
    with deepspeed.zero.GatheredParameters(trained):
        return torch.cat([each.detach().flatten() for each in trained]).float()


def assert_holds_mean(engine: Any) -> None:
    """Require the mean of workers that differ; DPPF's push moves that a little."""
    masters = torch.stack(of_all_ranks(state_of(engine)["masters"]))
    weights = read(engine)
    assert_equal(*of_all_ranks(weights)[:: dist.get_world_size() - 1])
    dtype = engine.get_data_types()[0]
    off = (weights - masters.mean(0).to(dtype)).norm()
    assert off < 0.05 * (masters[0] - masters[-1]).norm()
    assert evaluates_alike(engine)


def place(job: str, name: str) -> Path:
    return FOLDER / job / (f"{name}{RANK}" if SETUPS[name].is_node_local else name)


def save(engine: Any, folder: Path) -> None:
    states = of_all_ranks(state_of(engine))
    engine.save_checkpoint(folder, "last", {"states": states})


def resumed(job: str, name: str, worker: int = 0, takes_mean: bool = False) -> Any:
    case(f"{job} {name}", RANK)
    engine = make(SETUPS[name], seed=1)
    path, client_state = engine.load_checkpoint(place(job, name), "last")
    assert Path(path).parent.is_dir()
    states = client_state["states"]
    expected = dict(states[worker])
    if takes_mean:
        expected["masters"] = states[0]["masters"].lerp(states[-1]["masters"], 0.5)
    assert_equal(state_of(engine), expected)
    return engine


def with_trainer(job: str, resume: str | None, steps: int) -> None:
    from transformers import Trainer, TrainingArguments

    from tests.support.vit import Images, vit

    case(f"Trainer {job}", RANK)
    zero = {"stage": 3, "reduce_bucket_size": 1000}
    config = ZERO | {"gradient_clipping": "auto", "zero_optimization": zero}
    settings = {"max_steps": steps, "save_steps": 2, "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments(str(FOLDER / job), use_cpu=True, deepspeed=config, **settings)
    trainer = Trainer(vit(), arguments, train_dataset=Images())
    trainer.train(resume and str(FOLDER / resume))
    states = trainer.model_wrapped.basic_optimizer.state.values()
    assert [each["step"] for each in states] == [steps] * 2
    masters = [safe_get_full_fp32_param(each) for each in trainer.model.parameters()]
    assert_equal(*of_all_ranks(masters))


def plain() -> None:
    for name, setup in SETUPS.items():
        save(train(make(setup), 5), place("plain", name))
    with_trainer("plain", None, 2)


def load_weights_alone(name: str, option: dict[str, bool]) -> None:
    """The new optimizer is of another kind and has other groups, so its state could not load."""
    setup = SETUPS[name]._replace(optimizer=lambda groups, lr: MOMENTUM(groups[::-1], lr=0.0))
    engine = make(setup, seed=1)
    (saved, _) = engine.load_checkpoint(place("plain", name), **option)[1]["states"]
    assert not any(engine.basic_optimizer.state.values())
    loaded = state_of(train(engine, engine.global_steps + 1))  # it would undo stale masters
    is_rounded = setup.is_bf16 and setup.stage < 3
    expected = saved["masters"].bfloat16().float() if is_rounded else saved["masters"]
    assert_equal(loaded["masters"], expected)
    assert_equal([loaded["frozen"], loaded["buffer"]], [saved["frozen"], saved["buffer"]])


def quantized() -> None:
    for name in SETUPS:
        engine = resumed("plain", name)
        for step in 6, 7:  # the second save overwrites the tag
            save(train(engine, step), place("quantized", name))
        again = resumed("quantized", name)
        assert_equal(state_of(train(again, 9)), state_of(train(engine, 9)))
        assert are_identical(engine)

    case("weights alone", RANK)
    for name in "1", "2", "3", "stateless":
        for option in {"load_optimizer_states": False}, {"load_module_only": True}:
            load_weights_alone(name, option)

    case("failures", RANK)
    engine = make(Setup(2, lambda groups, lr: torch.optim.AdamW(groups[::-1], lr)))
    with pytest.raises(RuntimeError, match=r"3\.weight in parameter group 0.*--replica-size 2"):
        engine.load_checkpoint(place("plain", "2"))
    dist.barrier()  # the other rank may still be removing the folder of that conversion
    if RANK == 0:
        lost = shutil.ignore_patterns("zero_pp_rank_1*")
        shutil.copytree(place("plain", "2"), FOLDER / "incomplete", ignore=lost)
    dist.barrier()
    with pytest.raises(RuntimeError, match="have 1 of its 2 optimizer files"):
        engine.load_checkpoint(FOLDER / "incomplete")
    engine = train(make(SETUPS["3"]), 1)
    for own in 0, RANK:  # without a tag, the second save writes in place
        engine.save_checkpoint(FOLDER / "in place", "", {"own": own})
        assert engine.load_checkpoint(FOLDER / "in place", "")[1]["own"] == own

    case("small node", RANK)
    with simulated_memory(12_000):
        assert train(make(SETUPS["2"]), 1).seq_dp_world_size == 2
    case("offloading", RANK)
    make(Setup(2, is_offloaded=True))
    with_trainer("quantized", "plain/checkpoint-2", 4)


def simulated_memory(size: int) -> Any:
    """Let the node seem to have this many bytes, to rank 1 alone."""
    from consensus_opt.backends.memory import MainMemory  # plain jobs import nothing of ours
    from consensus_opt.prefix.deepspeed import memory

    seen = size if RANK == 1 else 10**12
    return patch.object(memory, "main_memory", lambda: MainMemory(seen, seen))


def dppf() -> None:
    """The job has ``--total-steps 12``."""
    for name in "0123":
        engine = train(resumed("plain", name), 7)
        save(engine, place("dppf", name))
        again = resumed("dppf", name, worker=RANK)
        assert_holds_mean(again)
        assert not are_identical(train(engine, 11))
        assert are_identical(train(engine, 12))
        train(again, 11)
        assert_equal(state_of(train(again, 12)), state_of(engine))
    case("block", RANK)
    engine = make(SETUPS["2"], consensus={"method": "local_sgd", "period": 5})
    assert not are_identical(train(engine, 11))
    assert are_identical(train(engine, 12))
    for name in "0123":
        resume_with_torch(name)
    with_trainer("dppf", "plain/checkpoint-2", 12)
    case("evaluation", RANK)
    load_and_evaluate()
    for setup in SETUPS["0"], SETUPS["3"]:
        mask(setup)
    for setup in *(SETUPS[name] for name in ("0", "1", "2", "3", "stateless")), *OFFLOADED:
        compare_with_twin(setup)


def compare_with_twin(setup: Setup, **options: Any) -> None:
    """The model holds the mean of the latest round, and trains as one that the prefix ignores."""
    from consensus_opt.engines.deepspeed import block

    engine = make(setup)
    with patch.object(block, "handler", None):
        twin = make(setup, consensus={"method": "dppf", "total_steps": 12, **options})
    assert_holds_mean(train(engine, 8))
    of_round = evaluate(engine)
    assert evaluate(train(engine, 10)) == of_round
    for each in engine, train(train(twin, 8), 10):  # half of an accumulation
        each.backward(each(torch.full((8, 8), RANK, dtype=each.get_data_types()[0])).sum())
        each.step()
    assert evaluate(engine) == of_round
    assert_equal(state_of(train(engine, 11)), state_of(train(twin, 11)))
    assert are_identical(train(engine, 12))


def mask(setup: Setup) -> None:
    """What the script writes after each step reaches the mean, and the worker's own weights."""
    engine = make(setup)
    weight = engine.module[1].weight
    for step in range(1, 7):
        train(engine, step)
        with deepspeed.zero.GatheredParameters(weight, modifier_rank=0):
            weight.data[0] = 0
    assert not read(engine)[:8].any()
    assert not state_of(engine)["masters"][:8].any()
    assert not are_identical(engine)


def resume_with_torch(name: str) -> None:
    """The script saves its optimizer itself, whose state has no count of the steps."""
    case(f"torch.save {name}", RANK)
    setup = SETUPS[name]._replace(optimizer=MOMENTUM)
    saved, _ = of_all_ranks(train(make(setup), 7).optimizer.state_dict())
    engines = [make(setup)]
    engines[0].optimizer.load_state_dict([saved] if setup.stage else saved)
    if not setup.stage:
        engines.append(make(setup, loaded=saved))
    for engine in engines:
        assert "consensus" not in engine.optimizer.param_groups[0]
        assert not are_identical(train(engine, 4))
        assert are_identical(train(engine, 5))  # the twelfth step of the training


def load_and_evaluate() -> None:
    setup = Setup(2, has_batch_norm=True)
    engine = train(make(setup), 7)
    engine.save_checkpoint(FOLDER / "dppf" / "BatchNorm")
    for each in make(setup, seed=1), train(engine, 10):  # a resume, and a return to the best model
        each.load_checkpoint(FOLDER / "dppf" / "BatchNorm")
        assert_holds_mean(each)
    of_mean = evaluate(train(engine, 12))
    engine.save_checkpoint(FOLDER / "dppf" / "mean")
    for each in make(setup, seed=1), engine:
        each.load_checkpoint(FOLDER / "dppf" / "mean")
        assert evaluate(each) == of_mean
    engine = train(make(setup), 2)
    with pytest.raises(ValueError, match=r"reads DeepSpeed's master weights.*--method auto"):
        deepspeed.utils.safe_get_full_fp32_param(engine.module[1].weight)


def identical() -> None:
    """Each method resumes from the mean of DPPF's workers, and keeps the workers identical."""
    from consensus_opt.prefix import patches

    for method, names in ("auto(link=30)", "0123"), ("controlled_streaming", "3"):
        patches.start(f"replica-size=auto,method={method.encode().hex()}")
        for name in names:
            case(f"{method} after DPPF {name}", RANK)
            engine = make(SETUPS[name], seed=1)
            saved = engine.load_checkpoint(place("dppf", name))[1]["states"]
            mean = (saved[0]["masters"] + saved[1]["masters"]) / 2
            torch.testing.assert_close(state_of(engine)["masters"], mean)
            assert evaluates_alike(engine)
            save(train(engine, 14), place(method, name))
            assert are_identical(engine)
            again = resumed(method, name)
            assert_equal(state_of(train(again, 16)), state_of(train(engine, 16)))
            deepspeed.utils.safe_get_full_fp32_param(engine.module[1].weight)
        case(f"{method} offloading", RANK)
        assert all(are_identical(train(make(setup), 8)) for setup in OFFLOADED)
        case(f"{method} sparse", RANK)
        with_sparse_gradients()


def with_sparse_gradients() -> None:
    model = nn.Embedding(9, 4, sparse=True)
    config = {"train_micro_batch_size_per_gpu": 1}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    for _ in range(3):
        engine.backward(engine(torch.tensor([RANK])).sum())
        engine.step()


def without_prefix() -> None:
    """With ``--to-plain`` this job ends in Trainer's first step."""
    engines = [resumed("quantized", name) for name in SETUPS]
    engines += [resumed("dppf", name, takes_mean=True) for name in "23"]
    with_trainer("dropped", "quantized/checkpoint-4", 6)
    assert all(are_identical(train(engine, 9)) for engine in engines)


def four_ranks() -> None:
    """Four shards become two, because a worker of one rank does not fit."""
    for name in "23":
        save(train(make(SETUPS[name], consensus={"enabled": False}), 2), place("four", name))
        with simulated_memory(24_000):
            engine = train(resumed("four", name), 4)
        assert are_identical(engine)
        save(engine, place("pairs", name))
        resumed("pairs", name)
    from consensus_opt.prefix import patches

    patches.start(f"replica-size=2,method={b'dppf'.hex()},total-steps=12")
    for name in "13":
        case(f"DPPF {name}", RANK)
        compare_with_twin(SETUPS[name], replica_size=2)


if __name__ == "__main__":
    warnings.simplefilter("ignore", FutureWarning)
    if os.environ.get("PREFIX_OPTIONS"):  # a preloaded rank does not run the prefix's sitecustomize
        from consensus_opt.prefix import notices, patches

        notices._LOGGED_OPTIMIZERS = sys.maxsize  # each case stands for a script
        patches.start(os.environ["PREFIX_OPTIONS"])
    deepspeed.init_distributed("gloo")
    globals()[sys.argv[-2]]()
    dist.barrier()
