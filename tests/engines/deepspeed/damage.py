"""What each of four ranks runs in the tests that no conversion, save or resume damages a tag."""

import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt.engines.deepspeed.checkpoints import new_shards
from consensus_opt.integrations.deepspeed import consensus_of, initialize, mean_state_dict
from consensus_opt.prefix.deepspeed import to_plain as deepspeed_to_plain
from tests.engines.deepspeed.rank import config, loss_of, make, rank, train, weights
from tests.engines.deepspeed.scripts import flat
from tests.support.disks import DAMAGES, MOUNTS, contents_of, damaged, full_disk, hidden_in, mount
from tests.support.engines import freeing
from tests.support.launchers import Checks

CHECKS = Checks()
PLAIN = {"enabled": False}
PAIRS = {"method": "local_sgd", "period": 99, "replica_size": 2}
EXACT_PAIRS = PAIRS | {"period": 1}


def arguments(stage: int, block: Any, kind: Any = torch.optim.NAdam, **zero: Any) -> Any:
    """One group is a single weight, and NAdam's scalar state differs between the groups."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 9), nn.PReLU(), nn.Linear(9, 3))
    model.register_buffer("table", torch.randn(3))
    groups = [{"params": [*model[::2].parameters()]}, {"params": [model[1].weight]}]
    groups[1]["betas"] = 0.5, 0.9
    made = config(stage, "fp32", block, zero=zero, zero_allow_untested_optimizer=True)
    return {"model": model, "optimizer": kind(groups, lr=0.01), "config": made}


def engine_of(*args: Any, **kwargs: Any) -> Any:
    return initialize(**arguments(*args, **kwargs))[0]


def to_plain(place: Path, stage: int, kind: Any = torch.optim.NAdam, **zero: Any) -> None:
    given = arguments(stage, PLAIN, kind, **zero)
    deepspeed_to_plain._Rewriter().initialize(given, list)[0].load_checkpoint(place)


def alike(engine: Any, steps: range) -> Any:
    """Train all ranks on one batch, so that the result does not depend on the workers."""
    with patch("tests.engines.deepspeed.rank.rank", lambda: 0):
        for step in steps:
            engine.backward(loss_of(engine, step))
            engine.step()
    return engine


def refused(place: Path, call: Callable[[], object], reason: str) -> None:
    """Assert that all ranks raise, and that the folder holds afterwards what it held before."""
    before = contents_of(place)
    dist.barrier()
    with pytest.raises((RuntimeError, OSError), match=reason):
        call()
    dist.barrier()
    assert contents_of(place) == before
    dist.barrier()


def full_on(full: int, size: int) -> AbstractContextManager[object]:
    return full_disk(size) if rank() == full else nullcontext()


@CHECKS.add
def tiny_groups(folder: Path) -> dict[int, list[Tensor]]:
    """Four shards become two and four again; the weights after six steps, with and without."""
    found = {}
    for stage, zero in freeing([(2, {"round_robin_gradients": True}), (3, {"sub_group_size": 20})]):
        place = folder / f"tiny {stage}"
        whole = alike(engine_of(stage, PLAIN, **zero), range(2))
        whole.save_checkpoint(place, "last")
        pairs = engine_of(stage, EXACT_PAIRS, **zero)
        pairs.load_checkpoint(place)
        alike(pairs, range(2, 4)).save_checkpoint(place, "last")
        to_plain(place, stage, **zero)
        plain = engine_of(stage, PLAIN, **zero)
        plain.load_checkpoint(place)
        found[stage] = [weights(alike(whole, range(2, 6))), weights(alike(plain, range(4, 6)))]
    return found


def keeping(key: str, value: Callable[[Tensor], Any]) -> type[torch.optim.Optimizer]:
    """Return an Adam that keeps one more entry in the state of each slice."""

    class Keeping(torch.optim.Adam):
        def step(self, closure: Any = None) -> None:
            super().step()
            for master, state in self.state.items():
                if state:  # ZeRO steps group by group, and DeepSpeed 0.19.0 looks ahead
                    state[key] = value(master.detach())

    return Keeping


UNKNOWN_STATES = {
    "nested": lambda master: {"moment": master.clone()},
    "quantized": lambda master: master.to(torch.uint8),
    "factored": lambda master: torch.ones(3),
    "norm": lambda master: master.norm(),
}


@CHECKS.add
def refused_conversions(folder: Path) -> None:
    for key, value in freeing(UNKNOWN_STATES.items()):
        place, kind = folder / f"unknown {key}", keeping(key, value)
        alike(engine_of(2, PAIRS, kind), range(1)).save_checkpoint(place)
        refused(place, partial(to_plain, place, 2, kind), f"be converted.*'{key}'.*replica.size")

    place = folder / "faults"
    alike(engine_of(2, PAIRS), range(2)).save_checkpoint(place)
    own_shard, save = new_shards.own_shard, deepspeed_to_plain._save

    def swapping_two_values(*given: Any) -> Any:
        shard = own_shard(*given)
        if rank() == 0:
            moment = shard["base_optimizer_state"]["state"][0]["exp_avg"]
            moment[:2] = moment[:2].flip(0)
        return shard

    def changing_a_buffer(engine: Any, *more: Any) -> None:
        engine.module.table += 1
        save(engine, *more)

    def on_a_full_disk(*given: Any) -> None:
        with full_on(2, 1000):
            save(*given)

    rewrite = partial(to_plain, place, 2)
    with patch.object(new_shards, "own_shard", swapping_two_values):
        refused(place, rewrite, r"differ from it in 'exp_avg' of 0\.weight\)")
    with patch.object(deepspeed_to_plain, "_save", changing_a_buffer):
        refused(place, rewrite, "differ from it in the values of table")
    with patch.object(deepspeed_to_plain, "_save", on_a_full_disk):
        refused(place, rewrite, "could not be converted")


@CHECKS.add
def other_saves(folder: Path) -> None:
    """Plain DeepSpeed saves over two workers, at the same step; at stage 2 with more shards."""
    for stage in freeing((0, 2)):
        place = folder / f"overwritten {stage}"
        train(make(stage, consensus=PAIRS), range(2)).save_checkpoint(place, "last")
        plain = train(
            make(stage, seed=1, consensus=PLAIN, zero_allow_untested_optimizer=True), range(2)
        )
        plain.save_checkpoint(place, "last")
        engine = make(stage, seed=2, consensus=PAIRS)
        with (
            pytest.warns(match="another save|no 'consensus' entry") if not stage else nullcontext()
        ):
            engine.load_checkpoint(place)
        assert torch.equal(weights(engine), weights(plain))
        assert consensus_of(engine).clock == stage  # a conversion takes the engine's step
        with pytest.warns(match="replica_1 are of another save"):
            assert torch.equal(flat(mean_state_dict(place)), weights(plain))

    place, shard = folder / "mixed", "zero_pp_rank_1_mp_rank_00_optim_states.pt"
    for tag in "old", "new":
        train(engine, [2]).save_checkpoint(place, tag)
    saved = weights(engine)
    for size in 1000, 6000:  # the state of consensus does not fit, or DeepSpeed's file
        with full_on(2, size):
            state = {"large": torch.zeros(9000)}
            save = partial(train(engine, [3]).save_checkpoint, place, "new", state)
            refused(place, save, "." if rank() == 2 else "rank 2 could not write")
    engine.load_checkpoint(place)
    assert torch.equal(weights(engine), saved)
    dist.barrier()
    if rank() == 0:
        shutil.copy(place / "old" / shard, place / "new")
    dist.barrier()
    for load in (
        engine.load_checkpoint,
        make(2, consensus=PAIRS | {"replica_size": 1}).load_checkpoint,
    ):
        refused(place, partial(load, place), f"{shard} is of another save")


@CHECKS.add
def mounts_and_damaged_files(folder: Path) -> None:
    """A private tag is saved over and converted on a bucket; then single files are damaged."""
    place, engine = folder / "bucket", engine_of(2, EXACT_PAIRS)
    tag, shard = place / "last", "zero_pp_rank_1_mp_rank_00_optim_states.pt"
    modes = {tag: 0o700, tag / shard: 0o600, place / "latest": 0o640}
    for step, kind in enumerate(["a bucket", "a bucket", "ordinary"]):
        with mount(MOUNTS[kind], place):
            alike(engine, range(step, step + 1)).save_checkpoint(place, "last")
        for path, mode in modes.items() if step == 0 else ():
            path.chmod(mode)
        assert {path: path.stat().st_mode & 0o777 for path in modes} == modes
        assert not hidden_in(place)
        dist.barrier()

    model = "replica.mp_rank_00_model_states.pt"
    names = shard, f"replica_1/{model}", "replica_1/consensus_rank_1.pt"
    for name, damage in product(names, DAMAGES.values()):
        with damaged(tag / name, damage, rank() == 0):
            dist.barrier()
            refused(place, partial(engine.load_checkpoint, place), f"{name} is damaged")
    with damaged(tag / shard, DAMAGES["garbled"], rank() == 0):
        dist.barrier()
        for load in partial(mean_state_dict, place), partial(to_plain, place, 2):
            refused(place, load, f"{shard} is damaged")
    dist.barrier()

    with mount(MOUNTS["a bucket"], place):
        to_plain(place, 2)
    plain = engine_of(2, PLAIN)
    plain.load_checkpoint(place)
    assert torch.equal(weights(plain), weights(engine))
    assert [each.name for each in hidden_in(place)] == [".last.original"]
    original = mean_state_dict(place, ".last.original")
    assert torch.equal(original["2.weight"], engine.module[2].weight)

    place, engine = folder / "damaged stage 0", make(0, consensus=PAIRS)
    engine.save_checkpoint(place, "last")
    with damaged(place / "last/replica_1/mp_rank_00_model_states.pt", DAMAGES["cut"], rank() == 0):
        dist.barrier()
        refused(place, partial(engine.load_checkpoint, place), "model_states.pt is damaged")
