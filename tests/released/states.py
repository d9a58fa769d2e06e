"""Small trainings whose saved states together cover every part of the format.

A release gets an entry in ``RELEASES`` and writes its archive once, with that release installed and
from an empty folder::

    horovodrun --gloo -np 3 python PATH/TO/states.py horovod
    torchrun --standalone --nproc-per-node 2 PATH/TO/states.py RELEASE
    torchrun --standalone --nproc-per-node 3 PATH/TO/states.py RELEASE

The archive holds the states, and the numbers that the release reached when it resumed them. Signs
depend on last bits, so its tests have to pass with ATEN_CPU_CAPABILITY=default too.
"""

import os
import pickle
import shutil
import sys
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import consensus_opt as co
from consensus_opt import ConsensusOptimizer, checkpoint
from consensus_opt.integrations import fsdp

RANKS = 3
CHANGED = 5
SAVED = 11
END = 19


class OneBit(NamedTuple):
    """A training that sends one bit a value; two workers swap messages, more take a sharded mean.

    Attributes:
        near: Control may come to decide better. So the state has to open as it was saved, but the
            workers' mean only has to end this near. Half or twice the target passes.
        width: Of the hidden layer; from 86 on, its weights take two blocks.
        depth: The number of hidden layers. Low-rank messages need a matrix between two of them.
        first: The method with which it begins, until ``set_method`` changes that.
    """

    method: co.Method
    with_adam: bool
    workers: int
    near: float | None = None
    width: int = 4
    depth: int = 1
    first: co.Method | None = None


_FIRST_ONE_BIT = {
    "control_adam": OneBit(co.controlled_streaming(), True, 2, near=0.12),
    "control_sgd": OneBit(co.controlled_streaming(), False, 2, near=0.005),
    "control_three": OneBit(co.controlled_streaming(), False, 3, near=0.04),
    "control_ring": OneBit(co.controlled_streaming(topology="ring"), False, 3, near=0.005),
    "share": OneBit(co.controlled_streaming(share=0.25), True, 2),
    "share_awaited": OneBit(co.controlled_streaming(share=2), False, 2),
    "share_awaited_three": OneBit(co.controlled_streaming(share=2), False, 3),
    "share_delayed": OneBit(co.controlled_streaming(share=0.25, delay=3), False, 3, width=90),
    "share_ring": OneBit(co.controlled_streaming(share=0.5, topology="ring"), True, 3),
    "one_bit_delayed": OneBit(co.streaming(compress="1bit", delay=2), True, 2),
    "dppf_streamed": OneBit(co.dppf(2, stream=True), False, 3),
}
_ONE_BIT_OF_0_3 = _FIRST_ONE_BIT | {
    "control_adam_three": OneBit(co.controlled_streaming(), True, 3, near=0.3),
    "tolerance": OneBit(co.controlled_streaming(tolerance=0.5), False, 3, near=0.04, width=90),
    "target": OneBit(co.controlled_streaming(target=0.33), False, 2),
}
_LOW_RANK = partial(co.controlled_streaming, compress="low_rank")
_NEW_IN_0_7 = {
    "low_rank": OneBit(_LOW_RANK(share=0.4), True, 2, width=40, depth=2),
    "low_rank_three": OneBit(_LOW_RANK(share=0.48), False, 3, width=68, depth=2),
    "round_trip": OneBit(_LOW_RANK(share=0.2, round_trip=2), False, 2, width=40, depth=2),
    "changed": OneBit(co.controlled_streaming(share=0.25), True, 2, first=co.quantized_gradients()),
    "auto": OneBit(co.auto(link=30), True, 2, width=90),
}
_NEW_IN_0_8 = {
    "measured_share": OneBit(co.controlled_streaming(share=0.25), True, 2),
    "measured_low_rank": OneBit(_LOW_RANK(share=0.4), True, 2, width=40, depth=2),
    "own_round_trip": OneBit(_LOW_RANK(share=0.2, round_trip=2), False, 3, width=68, depth=2),
}
ONE_BIT = {
    **_ONE_BIT_OF_0_3,
    "estimated_mean": OneBit(
        co.controlled_streaming(exact_mean=False, max_exchanges=0), True, 2, near=0.12, width=90
    ),
    **_NEW_IN_0_7,
    **_NEW_IN_0_8,
}
_FIRST_QUANTIZED = {
    "gradients_two": OneBit(co.quantized_gradients(), True, 2, width=90),
    "gradients_three": OneBit(co.quantized_gradients(8), False, 3, width=90),
}
QUANTIZED = _FIRST_QUANTIZED | {
    "columns_two": OneBit(co.quantized_gradients(), True, 2, width=90),
    "columns_three": OneBit(co.quantized_gradients(), False, 3, width=90),
    "two_bits": OneBit(co.quantized_gradients(2, check_identical=False), True, 2, width=90),
    "auto_four_bits": OneBit(co.auto(link=3), True, 2, width=90),
}
"""They have the fields of a training in one bit, and DDP around the model."""
FACTORED = {"factors": OneBit(co.low_rank_gradients(share=0.5), True, 2, width=64, depth=2)}
"""Low-rank gradients. A sender's products, and so the later steps, differ between processors."""
_COMPRESSED = ONE_BIT | QUANTIZED | FACTORED
CONTROL = co.consensus_control("star", co.GradientNorm(0.01), (0.0, 1.0), accelerated=False)
METHODS = {
    "frozen_midway": co.local_sgd(3, state="average"),
    "delayed_int8": co.local_sgd(5, delay=3, compress="int8"),
    "overlapped": co.local_sgd(4, overlap=True, compress="bf16"),
    "gossip_references": co.gossip_sgd("ring", 3, compress="int8"),
    "graph_phase": co.gossip_sgd("one_peer_exponential", 3),
    "control_memory": CONTROL,
    "drift": co.dppf(2),
    "outer_adam": co.diloco(3, partial(torch.optim.Adam, lr=0.03)),
    "centre": co.easgd(3),
    "losses": co.lsgd(4),
    "pushed_from_leader": co.dppf(2, alpha=0.2, lam=0.02, average=co.Leader()),
    "gradient_norms": co.mgrawa(4),
    "period": co.quadratic_sync(0.12, min_period=2),
    "control_variates": co.local_sgd(3, state="control_variates"),
}
STREAMING = {  # with AdamW; a round is in flight whenever these are saved
    "streaming_fp16": co.streaming(),
    "streaming_int8": co.streaming(compress="int8"),
    "streaming_fp32": co.streaming(3, compress=None),
}
FORMS = ("checkpoint", "pickle", "before_wrapping")
RELEASES = {
    "0.1.0": [
        *product((name for name in METHODS if name != "pushed_from_leader"), FORMS),
        *product(("delayed_int8", "overlapped"), ["state_dict"]),
        ("sharded", "fsdp"),
    ],
    "0.2.0": [
        *product((*STREAMING, "delayed_int8", "drift", "control_memory"), (*FORMS, "state_dict"))
    ],
    "4f4dd6c": [*product(_FIRST_ONE_BIT, (*FORMS, "state_dict"))],  # 0.3.0.dev0
    "0.3.0": [
        *product(_ONE_BIT_OF_0_3, ("checkpoint", "pickle", "state_dict")),
        *product(("streaming_int8", "pushed_from_leader"), (*FORMS, "state_dict")),
        ("sharded", "fsdp"),
    ],
    "c76e9a1": [*product(_FIRST_QUANTIZED, (*FORMS, "state_dict"))],  # 0.4.0.dev0
    "0.4.0": [
        *product(_FIRST_QUANTIZED, (*FORMS, "state_dict")),
        *product(
            ("control_adam", "tolerance", "share_delayed"), ("checkpoint", "pickle", "state_dict")
        ),
        ("sharded", "fsdp"),
    ],
    "0.5.0": [
        *product(("columns_two", "columns_three"), (*FORMS, "state_dict")),
        *product(("control_adam", "share_delayed"), ("checkpoint", "pickle", "state_dict")),
        ("sharded", "fsdp"),
    ],
    "0.6.0": [
        *product(("two_bits", "columns_three"), (*FORMS, "state_dict")),
        *product(("estimated_mean", "share_delayed"), ("checkpoint", "pickle", "state_dict")),
        ("sharded", "fsdp"),
    ],
    "0.7.0": [
        *product(["columns_three"], (*FORMS, "state_dict")),
        *product(_NEW_IN_0_7, ("checkpoint", "pickle", "state_dict")),
        ("sharded", "fsdp"),
    ],
    "0.8.0": [
        *product(("columns_three", "streaming_fp16", "overlapped"), (*FORMS, "state_dict")),
        *product((*_NEW_IN_0_8, "control_adam", "auto"), ("checkpoint", "pickle", "state_dict")),
        ("sharded", "fsdp"),
    ],
    "0.9.0": [
        *product(("columns_three", "auto_four_bits", "drift"), (*FORMS, "state_dict")),
        *product((*FACTORED, "measured_share"), ("checkpoint", "pickle", "state_dict")),
        ("sharded", "fsdp"),
    ],
}
"""What each archive holds: the name of a training, and the form in which it is loaded."""


def cases_of(release: str, workers: int) -> list[tuple[str, str]]:
    """Return the cases of a release that so many workers have saved."""
    return [case for case in RELEASES[release] if workers_of(case[0]) == workers]


def workers_of(name: str) -> int:
    return found.workers if (found := _COMPRESSED.get(name)) else RANKS


def reached_file(folder: Path, rank: int, workers: int) -> Path:
    return folder / (
        f"reached-{rank}.pt" if workers == RANKS else f"reached-{rank}-of-{workers}.pt"
    )


def own_rank() -> int:
    return dist.get_rank() if dist.is_initialized() else int(os.environ["HOROVOD_RANK"])


def wave(phase: float, *shape: int) -> Tensor:
    """Return irregular numbers that depend on no random generator."""
    places = torch.arange(torch.Size(shape).numel(), dtype=torch.float64)
    return (places.square() + phase * (places + 1)).sin().view(shape)


def network(width: int = 4, depth: int = 1) -> nn.Sequential:
    hidden = (each for _ in range(depth - 1) for each in (nn.Linear(width, width), nn.Tanh()))
    model = nn.Sequential(nn.Linear(3, width), nn.Tanh(), *hidden, nn.Linear(width, 2)).double()
    for number, parameter in enumerate(model.parameters()):
        parameter.data = wave(number, *parameter.shape) / width**0.5
    return model


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def adamw(model: nn.Module) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), lr=0.1, betas=(0.9, 0.95), weight_decay=0.1)


@dataclass
class Run:
    name: str
    model: Any
    optimizer: ConsensusOptimizer

    def train(self, until: int) -> Run:
        rank = own_rank()
        for step in range(self.optimizer.clock, until):
            self.optimizer.param_groups[0]["lr"] = 0.1 * 0.95**step
            if self.name == "frozen_midway" and step >= SAVED - 1:
                self.model[0].requires_grad_(False)
            if self.name == "changed" and step == CHANGED:
                self.optimizer.set_method(ONE_BIT[self.name].method)
            x = wave(RANKS * step + rank, 5, 3)
            leader = 1 if step < SAVED else 2  # losses before the save decide the round after it
            self.optimizer.zero_grad()
            loss = (self.model(x) - x[:, 1:]).square().mean() + 10 * (rank != leader)
            loss.backward()
            self.optimizer.report_loss(loss)
            self.optimizer.step()
        return self

    def numbers(self) -> Tensor:
        shards = [p.to_local() if self.name == "sharded" else p for p in self.model.parameters()]
        counts = torch.tensor([self.optimizer.clock, self.optimizer.rounds])
        return torch.cat([*(shard.detach().flatten() for shard in shards), counts])


def start(name: str, loaded: dict[str, Any] | None = None) -> Run:
    one_bit = _COMPRESSED.get(name)
    model = network(one_bit.width, one_bit.depth) if one_bit else network()
    if one_bit and (one_bit.first or one_bit.method).keeps_workers_identical:
        model = DistributedDataParallel(model)
    if name == "sharded":
        mesh = init_device_mesh("cpu", (RANKS, 1), mesh_dim_names=("replica", "shard"))
        fully_shard(model, mesh=mesh["shard"])
        return Run(name, model, fsdp.consensus(model, sgd(model), co.slowmo(3), mesh, timeout=30))
    inner = adamw(model) if name in STREAMING or (one_bit and one_bit.with_adam) else sgd(model)
    if loaded is not None:
        model.load_state_dict(loaded["model"])
        inner.load_state_dict(loaded["optimizer"])
    method = (one_bit.first or one_bit.method) if one_bit else (METHODS | STREAMING)[name]
    optimizer = ConsensusOptimizer(inner, method, model=model, total_steps=END, timeout=30)
    return Run(name, model, optimizer)


def load(folder: Path, name: str, form: str) -> Run:
    rank, place = own_rank(), folder / name
    if form == "pickle":
        run = Run(name, *torch.load(place / f"pickle-{rank}.pt", weights_only=False))
        run.optimizer.connect()
    elif form == "before_wrapping":
        run = start(name, torch.load(place / f"state-{rank}.pt", weights_only=True))
    elif form == "state_dict":
        run, state = start(name), torch.load(place / f"state-{rank}.pt", weights_only=True)
        run.model.load_state_dict(state["model"])
        run.optimizer.load_state_dict(state["optimizer"])
    else:
        run = start(name)
        (fsdp if form == "fsdp" else checkpoint).load(place, run.model, run.optimizer)
    return run


def resume(folder: Path, name: str, form: str) -> Tensor:
    """Load a state, train to the end, and return this worker's parameters and counts."""
    return load(folder, name, form).train(END).numbers()


def hook_gradients(state: co.QuantizedState) -> Tensor:
    """Return the gradients of one more backward pass with the communication hook."""
    model = DistributedDataParallel(network(90))
    model.register_comm_hook(state, co.quantized_hook)
    model(wave(own_rank(), 5, 3)).square().mean().backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def write_hook(folder: Path) -> None:
    state = co.QuantizedState()
    hook_gradients(state)
    (folder / f"hook-{own_rank()}.pickle").write_bytes(pickle.dumps(state))
    torch.save(hook_gradients(state), folder / f"hook-{own_rank()}.pt")


def write_horovod(folder: Path) -> None:
    import consensus_opt.integrations.horovod as hvd

    hvd.init()
    model, place = network(), folder / "horovod"
    optimizer = hvd.DistributedOptimizer(
        adamw(model), model.named_parameters(), method=co.streaming(), timeout=30
    )
    Run("horovod", model, optimizer).train(SAVED)
    place.mkdir(parents=True, exist_ok=True)
    torch.save((model, optimizer), place / f"pickle-{hvd.rank()}.pt")
    optimizer.synchronize_models()  # ends the round in flight
    torch.save(resume(folder, "horovod", "pickle"), place / f"reached-{hvd.rank()}.pt")
    hvd.barrier()


def write(folder: Path, release: str) -> None:
    rank = dist.get_rank()
    workers = dist.get_world_size()
    cases = cases_of(release, workers)
    for name in [name for name, form in cases if form == "pickle"]:
        run = start(name).train(SAVED)
        (folder / name).mkdir(parents=True, exist_ok=True)
        state = {"model": run.model.state_dict(), "optimizer": run.optimizer.state_dict()}
        torch.save(state, folder / name / f"state-{rank}.pt")
        torch.save((run.model, run.optimizer), folder / name / f"pickle-{rank}.pt")
        checkpoint.save(folder / name, run.model, run.optimizer)  # last: it ends a delayed round
    if workers == RANKS:
        run = start("period")
        run.optimizer.param_groups[0]["lr"] = np.float64(0.25)
        checkpoint.save(folder / "numpy", run.model, run.optimizer)
        write_hook(folder)
    if ("sharded", "fsdp") in cases:
        run = start("sharded").train(SAVED)
        fsdp.save(folder / "sharded", run.model, run.optimizer)
    model, records = network(), []
    optimizer = ConsensusOptimizer(sgd(model), co.local_sgd(2), telemetry=records.append)
    Run("records", model, optimizer).train(4)
    (folder / f"records-{rank}.pickle").write_bytes(pickle.dumps(records))
    dist.barrier()
    torch.save({each: resume(folder, *each) for each in cases}, reached_file(folder, rank, workers))
    dist.barrier()
    if rank == 0:
        shutil.make_archive(release, "xztar", folder)


if __name__ == "__main__":
    if sys.argv[1] == "horovod":
        write_horovod(Path("states"))
    else:
        dist.init_process_group("gloo")
        write(Path("states"), sys.argv[1])
        dist.destroy_process_group()
