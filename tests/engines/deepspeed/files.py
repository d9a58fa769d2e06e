"""What each rank runs in the tests of what people do with the files of a checkpoint."""

import os
import shutil
import warnings
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import deepspeed
import pytest
import torch
import torch.distributed as dist
from deepspeed.checkpoint import ds_to_universal
from deepspeed.utils import safe_get_full_fp32_param
from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint as export

from consensus_opt.integrations.deepspeed import consensus_of, mean_state_dict
from tests.engines.deepspeed.jobs import OFFLOAD, STREAMED
from tests.engines.deepspeed.loads import DILOCO
from tests.engines.deepspeed.rank import config, error, make, rank, train, weights
from tests.engines.deepspeed.released import write as released
from tests.engines.deepspeed.scripts import LOCAL, flat, start
from tests.support import streamed
from tests.support.engines import freeing
from tests.support.launchers import Checks
from tests.support.problems import mlp

CHECKS = Checks()
ONE_BIT = {"method": "controlled_streaming"}


@CHECKS.add
def exports(folder: Path) -> dict[int, Any]:
    """Two workers of two ranks save between rounds."""
    found = {}
    for stage in freeing((0, 2, 3)):
        place, zero = folder / f"exports {stage}", {"gather_16bit_weights_on_model_save": True}
        engine = train(make(stage, consensus=LOCAL | {"replica_size": 2}, zero=zero), range(2))
        engine.save_checkpoint(place)
        engine.save_16bit_model(place, "first.bin")
        with consensus_of(engine).averaged():
            engine.save_16bit_model(place, "mean.bin")
        dist.barrier()
        own = [weights(engine)]
        first = [flat(torch.load(place / "first.bin"))]
        if stage:
            first += [flat(export(place))]
        train(engine, [2]).load_checkpoint(place)
        mean = [flat(mean_state_dict(place)), flat(torch.load(place / "mean.bin"))]
        found[stage] = {"own": [*own, weights(engine)], "first": first, "mean": mean}
    return found


@CHECKS.add
def moved_tag(folder: Path) -> dict[str, Any]:
    """The folder of a tag is moved away and renamed; each shard has its own state."""
    place, block = folder / "moved", DILOCO | {"replica_size": 2}
    engine = train(make(2, consensus=block), range(3))
    engine.save_checkpoint(place)
    if rank() == 0:
        shutil.move(place / "global_step3", folder / "best")
    train(engine, range(3, 6)).save_checkpoint(place)
    resumed = make(2, consensus=block)
    resumed.load_checkpoint(folder, "best")
    same = torch.equal(weights(train(resumed, range(3, 6))), weights(engine))
    unsavable = {"function": lambda: None}
    engine = train(start(LOCAL, 0), [0])
    engine.save_checkpoint(folder / "broken")
    error(lambda: train(engine, [1]).save_checkpoint(folder / "broken", client_state=unsavable))
    engine.load_checkpoint(folder / "broken")
    return {
        "same": same,
        "left": sorted(each.name for each in place.iterdir() if each.suffix != ".py"),
        "step after a failed save": engine.global_steps,
    }


@CHECKS.add
def keeps_last_two(folder: Path) -> dict[str, Any]:
    """Rank 0 deletes old tags after each save; then the older one is loaded."""
    place, engine, sizes, saved = folder / "last two", make(2, consensus=LOCAL), [], []
    for step in range(5):
        train(engine, [step]).save_checkpoint(place)
        if rank() == 0 and step >= 2:
            shutil.rmtree(place / f"global_step{step - 1}")
        dist.barrier()
        files = [each.lstat() for each in place.rglob("*.pt") if not each.is_symlink()]
        sizes.append(len({each.st_ino for each in files}))
        saved.append(weights(engine))
    engine.load_checkpoint(place, "global_step4")
    return {"files": sizes, "loads": torch.equal(weights(engine), saved[3])}


@CHECKS.add
def local_disks(folder: Path) -> dict[Any, Any]:
    """Two nodes of two ranks, each with a disk of its own, save twice under one tag."""
    found = {}
    for stage, size in freeing(((0, 1), (2, 2), (3, 1))):
        disks = [folder / f"node {m}" / str(stage) for m in range(2)]
        disk, other = disks[rank() // 2], disks[1 - rank() // 2]
        with patch.dict(os.environ, LOCAL_RANK=str(rank() % 2)):
            local = {"use_node_local_storage": True}
            engine = start(LOCAL | {"replica_size": size}, stage, checkpoint=local)
        for step in range(2):
            train(engine, [step]).save_checkpoint(disk, "last")
        saved = weights(engine)
        train(engine, [2]).load_checkpoint(disk)
        found[stage] = torch.equal(weights(engine), saved), engine.global_steps
        with pytest.warns(UserWarning, match="is missing, as after the loss of a disk"):
            engine.load_checkpoint(other)
        found[stage] += saved, weights(engine)
    return found


@CHECKS.add
def first_release(folder: Path) -> dict[str, Any]:
    """Load what release 0.1.0 saved, train on, and save under the same tag."""
    if rank() == 0:
        shutil.unpack_archive(Path(released.__file__).with_name("checkpoints.zip"), folder)
    dist.barrier()
    found = {}
    for name, case in released.CASES.items():
        engine = released.make(*case)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            epoch = engine.load_checkpoint(folder / name)[1]["epoch"]
        found[name] = {
            "counters": [epoch, consensus_of(engine).clock, engine.global_samples],
            "warned": any("method's state" in str(each.message) for each in caught),
            "outputs": [released.train(engine, steps) for steps in (0, 3)],
            "expected": torch.load(folder / f"{name}_outputs_{rank()}.pt"),
        }
        engine.save_checkpoint(folder / name, "global_step3")
        engine.load_checkpoint(folder / name)
        found[name]["step"] = engine.global_steps
    return found


@CHECKS.add
def universal(folder: Path) -> dict[int, Any]:
    """Two workers of two ranks save, and four of one rank load the converted checkpoint."""
    found, adam = {}, {"type": "Adam", "params": {"torch_adam": True}}
    for stage in freeing((2, 3)):
        place = folder / f"universal {stage}"
        made = config(stage, "fp32", LOCAL | {"replica_size": 2}, optimizer=adam)
        engine = train(deepspeed.initialize(model=mlp(), config=made)[0], range(2))
        engine.save_checkpoint(place, "zero")
        line = ["", f"--input_folder={place}/zero", f"--output_folder={place}/converted"]
        line += ["--num_extract_workers=1", "--num_merge_workers=1", "--inject_missing_state"]
        if rank() == 0:
            with patch("sys.argv", line):
                ds_to_universal.main(ds_to_universal.parse_arguments())
        dist.barrier()
        made = config(stage, "fp32", LOCAL, optimizer=adam, checkpoint={"load_universal": True})
        other = deepspeed.initialize(model=mlp(1), config=made)[0]
        with pytest.warns(match="worker 0"):
            other.load_checkpoint(place)
        found[stage] = weights(engine), weights(other), consensus_of(train(other, [2])).clock
    return found


def streamed_twice(place: Path, stage: int, dtype: str, size: int, offload: bool = False) -> Any:
    """The masters after a whole run and after a resumed one; the JSON has all settings."""
    decay = {"warmup_num_steps": 2, "warmup_type": "linear", "total_num_steps": 10}
    made = config(
        stage,
        dtype,
        {"method": "streaming", "replica_size": size},
        optimizer={"type": "AdamW", "params": streamed.ADAM | {"torch_adam": True}},
        scheduler={"type": "WarmupDecayLR", "params": decay | {"warmup_max_lr": 0.04}},
        **(OFFLOAD if offload else {}),
    )
    ends = []
    for _ in range(2):
        engine = deepspeed.initialize(model=streamed.linear(), config=deepcopy(made))[0]
        weight = engine.module.weight
        if engine.load_checkpoint(place)[0] is None:
            engine.lr_scheduler.step()  # DeepSpeed's schedulers use their first rate twice
            if (stage, dtype) == (0, "bf16"):  # undo the step by which it makes Adam's state
                engine.basic_optimizer.state.clear()
                engine.basic_optimizer.param_groups[0]["params"][0].data.fill_(1)
        for step in range(engine.global_steps, len(streamed.RATES)):
            engine.backward(engine(streamed.gradient(rank() // size, step).to(weight.dtype)).sum())
            engine.step()
            if step == 4:
                engine.save_checkpoint(place)
        master = (
            safe_get_full_fp32_param(weight)
            if stage
            else engine.optimizer.param_groups[0]["params"][0]
        )
        ends.append(master.detach().clone().view(1, -1))
    return ends


@CHECKS.add
def streams(folder: Path) -> dict[Any, Any]:
    return {case: streamed_twice(folder / f"streams {case}", *case) for case in freeing(STREAMED)}


def in_one_bit(place: Path, stage: int, dtype: str, size: int, kind: str) -> dict[str, Any]:
    """The weights after a whole run and after a resumed one, and the distance with and without."""
    settings = {"AdamW": {"lr": 0.01, "torch_adam": True}, "SGD": {"lr": 0.1, "momentum": 0.9}}
    found: dict[str, Any] = {}
    for name in "whole", "resumed", "alone":
        block = {"method": "local_sgd", "period": 99} if name == "alone" else ONE_BIT
        optimizer = {"type": kind, "params": settings[kind]}
        made = config(stage, dtype, block | {"replica_size": size}, optimizer=optimizer)
        made["zero_allow_untested_optimizer"] = True
        engine = deepspeed.initialize(model=mlp(), config=made)[0]
        if name == "resumed":
            engine.load_checkpoint(place)
        else:
            train(engine, range(7))
        if name == "whole":
            engine.save_checkpoint(place)
        train(engine, range(7, 20))
        consensus = consensus_of(engine)
        found[name] = weights(engine), consensus.consensus_distance(), consensus.summary()
    return found


@CHECKS.add
def one_bit(folder: Path) -> list[Any]:
    cases = (
        (0, "fp32", 2, "SGD"),
        (1, "bf16", 2, "SGD"),
        (2, "fp32", 1, "AdamW"),
        (3, "bf16", 2, "AdamW"),
    )
    return [in_one_bit(folder / f"one bit {case}", *case) for case in freeing(cases)]
