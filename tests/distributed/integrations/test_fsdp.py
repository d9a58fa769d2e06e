"""fully_shard inside replicas and consensus between them: 4 ranks are 2 replicas of 2 shards.

The oracle is the same training with two unsharded replicas, each on the batches of its two ranks.
"""

import copy
import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from itertools import chain, product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.func import functional_call
from torch.utils.checkpoint import checkpoint

from consensus_opt import (
    ConsensusOptimizer,
    GradientNorm,
    Method,
    RankMismatchError,
    RoundRecord,
    StackedTransport,
    consensus_control,
    controlled_streaming,
    diloco,
    dppf,
    dsgd_ac,
    gossip_sgd,
    local_sgd,
    quantized_gradients,
    streaming,
)
from consensus_opt.integrations import fsdp
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks
from tests.support.problems import batch, same
from tests.support.shared_jobs import needs, selected
from tests.support.thoroughness import crossed, time_limit

STEPS = 5
METHODS: dict[str, Method] = {
    "local_sgd": local_sgd(2),
    "gossip": gossip_sgd("ring"),
    "dppf": dppf(alpha=0.2, lam=0.3, period=2),
    "state_too": gossip_sgd("ring", period=2, state="average"),
    "mix_first": dsgd_ac("ring", lr_reference=0.2),
    "overlap": gossip_sgd("ring", overlap=True),
    "delay": diloco(3, delay=2),
    "bf16": gossip_sgd("ring", compress="bf16"),
    "streaming": streaming(1, compress=None),  # parts of shards are not shards of parts
    "phi": consensus_control(
        "complete", target=GradientNorm(0.25), during=(0.0, 1.0), max_exchanges=1
    ),
}
Make = Callable[[Any], torch.optim.Optimizer]
OPTIMIZERS: dict[str, Make] = {
    "sgd": lambda groups: torch.optim.SGD(groups, lr=0.1, momentum=0.9),
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.01),
}


class Net(nn.Module):
    """Two layers with one weight, a frozen bias, a layer of one row, and a buffer."""

    def __init__(self, checkpointed: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.middle, self.again = nn.Linear(6, 7), nn.Linear(7, 7), nn.Linear(7, 7)
        self.again.weight = self.middle.weight
        self.middle.bias.requires_grad_(False)
        self.one, self.last = nn.Linear(7, 1), nn.Linear(7, 3)
        self.register_buffer("seen", torch.zeros(2))
        self._checkpointed = checkpointed

    def forward(self, x: Tensor) -> Tensor:
        x = torch.tanh(self.first(x))
        inside = functools.partial(checkpoint, self._inside, use_reentrant=False)
        x = inside(x) if self._checkpointed else self._inside(x)
        return self.last(x) + self.one(x)

    def _inside(self, x: Tensor) -> Tensor:
        return torch.tanh(self.again(torch.tanh(self.middle(x))))


def groups_of(model: nn.Module) -> list[dict[str, Any]]:
    """Parameter groups with options of their own; the frozen bias is in one of them."""
    named = dict(model.named_parameters())
    small = [p for name, p in named.items() if "bias" in name]
    return [
        {"params": [p for name, p in named.items() if "bias" not in name]},
        {"params": small, "lr": 0.02, "weight_decay": 0.1},
    ]


def loss(model: Callable[[Tensor], Tensor], rank: int, step: int) -> Tensor:
    x, y = batch(rank, step)
    return nn.functional.cross_entropy(model(x).float(), y)


def mesh_of_four() -> DeviceMesh:
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))


def sharded(mesh: DeviceMesh, half: bool = False, **options: Any) -> Net:
    model = Net(**options)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32) if half else MixedPrecisionPolicy()
    for module in (model.first, model.last, model):
        fully_shard(module, mesh=mesh["shard"], mp_policy=policy)
    return model


def whole(model: nn.Module) -> dict[str, Tensor]:
    """The full parameters of this replica, by name; a collective call among its ranks."""
    fsdp_model: Any = model
    for module in (fsdp_model.first, fsdp_model.last, fsdp_model):
        module.reshard()
    return {name: p.detach().full_tensor().clone() for name, p in model.named_parameters()}


def train(
    model: nn.Module,
    optimizer: ConsensusOptimizer,
    rank: int,
    steps: Sequence[int],
    parts: int = 1,
    clip: float | None = None,
) -> None:
    for step in steps:
        optimizer.zero_grad()
        for part in range(parts):
            (loss(model, rank, parts * step + part) / parts).backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()


def trajectory(
    rank: int, mesh: DeviceMesh, kind: str, method: Method, half: bool = False, **options: Any
) -> dict[str, Any]:
    model = sharded(mesh, half, checkpointed=options.pop("checkpointed", False))
    inner = OPTIMIZERS[kind](groups_of(model))
    records: list[RoundRecord] = []
    optimizer = fsdp.consensus(
        model, inner, method, mesh, timeout=20, total_steps=STEPS, telemetry=records.append
    )
    train(model, optimizer, rank, range(STEPS), **options)
    own, outputs = whole(model), loss(model, 0, 9).item()
    with optimizer.averaged():
        mean, mean_outputs = whole(model), loss(model, 0, 9).item()
        inside = loss(model, 0, 9).item()
    return {
        "own": own,
        "mean": mean,
        "outputs": [outputs, mean_outputs, inside],
        "restored": same(whole(model), own) and loss(model, 0, 9).item() == outputs,
        "distance": optimizer.consensus_distance(),
        "distances": optimizer.consensus_distances(),
        "targets": [r.target for r in records if r.target is not None],
        "bytes": optimizer.bytes_sent,
    }


class Oracle:
    """Two unsharded replicas as stacked workers."""

    def __init__(self, kind: str, method: Method, half: bool = False) -> None:
        self.model, self._half = Net(), half
        for p in self.model.parameters():
            p.data = torch.stack([p.data, p.data])
        self.records: list[RoundRecord] = []
        self.optimizer = ConsensusOptimizer(
            OPTIMIZERS[kind](groups_of(self.model)),
            method,
            transport=StackedTransport(2),
            total_steps=STEPS,
            telemetry=self.records.append,
        )

    def of(self, replica: int) -> dict[str, Tensor]:
        return {name: p[replica] for name, p in self.model.named_parameters()}

    def gradients(self, replica: int, step: int, parts: int) -> list[Tensor]:
        trained = [p for p in self.model.parameters() if p.requires_grad]
        losses = [
            loss(self._call(replica), rank, parts * step + part)
            for rank in (2 * replica, 2 * replica + 1)
            for part in range(parts)
        ]
        mean = torch.stack(losses).mean()
        return [g[replica] for g in torch.autograd.grad(mean, trained)]

    def _call(self, replica: int) -> Callable[[Tensor], Tensor]:
        weights = self.of(replica)
        if not self._half:
            return lambda x: functional_call(self.model, weights, (x,))
        low = {name: w.bfloat16() for name, w in weights.items()}
        return lambda x: functional_call(self.model, low, (x.bfloat16(),))

    def train(self, parts: int = 1, clip: float | None = None) -> Oracle:
        trained = [p for p in self.model.parameters() if p.requires_grad]
        for step in range(STEPS):
            each = [self.gradients(replica, step, parts) for replica in range(2)]
            if clip is not None:
                for gradients in each:
                    norm = torch.stack([g.norm() for g in gradients]).norm()
                    for g in gradients:
                        g.mul_(min(1.0, clip / (norm.item() + 1e-6)))
            for parameter, pair in zip(trained, zip(*each, strict=True), strict=True):
                parameter.grad = torch.stack(pair)
            self.optimizer.step()
        return self


def check(found: list[dict[str, Any]], oracle: Oracle, rtol: float = 1e-5) -> None:
    for rank, result in enumerate(found):
        for name, value in oracle.of(rank // 2).items():
            torch.testing.assert_close(result["own"][name], value, rtol=rtol, atol=rtol / 10)
            mean = oracle.model.get_parameter(name).detach().mean(0)
            torch.testing.assert_close(result["mean"][name], mean, rtol=rtol, atol=rtol / 10)
        assert result["restored"]
        own, mean, again = result["outputs"]
        assert (own == again, mean == again) == (result["distance"] < 1e-6, True)
        expected = oracle.optimizer.consensus_distance()
        assert result["distance"] == pytest.approx(expected, rel=1e-3, abs=1e-6)
    names = {name for name, p in Net().named_parameters() if p.requires_grad}
    assert set(found[0]["distances"]) == names


def timeouts() -> tuple[float, float]:
    """The job waits for 3 hours, and the mesh's groups across replicas for 5."""
    dist.set_timeout(timedelta(hours=3))
    mesh = mesh_of_four()
    dist.set_timeout(timedelta(hours=5), mesh["replica"].get_group())
    model = sharded(mesh)
    optimizer = fsdp.consensus(model, OPTIMIZERS["sgd"](groups_of(model)), local_sgd(1), mesh)
    return optimizer.transport.timeout, optimizer.workers.shards.timeout


def trajectories(rank: int, names: list[str]) -> dict[str, Any]:
    mesh = mesh_of_four()
    checks = {
        f"{kind} {name}": partial(trajectory, rank, mesh, kind, METHODS[name])
        for name, kind in crossed(METHODS, OPTIMIZERS)
    }
    checks["accumulates and clips"] = partial(
        trajectory, rank, mesh, "sgd", METHODS["gossip"], parts=2, clip=0.3, checkpointed=True
    )
    checks["bf16"] = partial(trajectory, rank, mesh, "sgd", METHODS["dppf"], half=True)
    checks["timeouts"] = timeouts
    return {name: checks[name]() for name in names}


@pytest.fixture(scope="module")
def four(request: pytest.FixtureRequest) -> list[dict[str, Any]]:
    pairs = [f"{kind} {name}" for name, kind in crossed(METHODS, OPTIMIZERS)]
    names = selected(request, [*pairs, "accumulates and clips", "bf16", "timeouts"])
    return run_ranks(4, trajectories, names, timeout=time_limit(120))


@pytest.mark.parametrize(("name", "kind"), crossed(METHODS, OPTIMIZERS))
@needs("{kind} {name}")
def test_R058_pieces_move_as_whole_replicas_do(
    four: list[dict[str, Any]], name: str, kind: str
) -> None:
    oracle = Oracle(kind, METHODS[name]).train()
    check([rank[f"{kind} {name}"] for rank in four], oracle)
    for replica in (four[:2], four[2:]):
        sent = sum(rank[f"{kind} {name}"]["bytes"] for rank in replica)
        # A sketch goes to the other shard and to the other replica, from each rank.
        numbers = {"phi": 514, "dppf": 513}.get(name, 0)
        sketches = 3 * numbers * 8 * oracle.optimizer.rounds
        assert sent - sketches == oracle.optimizer.bytes_sent / 2
    targets = [record.target for record in oracle.records if record.target is not None]
    assert len(targets) == (STEPS if name == "phi" else 0)
    for rank in four:
        assert rank[f"{kind} {name}"]["targets"] == pytest.approx(targets, rel=1e-5)


@needs("accumulates and clips")
def test_gradients_are_accumulated_recomputed_and_clipped_in_each_replica(
    four: list[dict[str, Any]],
) -> None:
    oracle = Oracle("sgd", METHODS["gossip"]).train(parts=2, clip=0.3)
    check([rank["accumulates and clips"] for rank in four], oracle)


@needs("timeouts")
def test_a_mesh_dimensions_timeout_holds_and_otherwise_the_jobs(four: list[dict[str, Any]]) -> None:
    assert [rank["timeouts"] for rank in four] == [(5 * 3600, 3 * 3600)] * 4


@needs("bf16")
def test_mixed_precision_moves_the_fp32_shards(four: list[dict[str, Any]]) -> None:
    check([r["bf16"] for r in four], Oracle("sgd", METHODS["dppf"], half=True).train(), rtol=2e-2)


def uneven(rank: int, folder: Path) -> tuple[dict[str, Tensor], float, int]:
    """The second replica has two batches, the first one four and then saves alone."""
    mesh = mesh_of_four()
    model = sharded(mesh)
    optimizer = fsdp.consensus(
        model, OPTIMIZERS["sgd"](groups_of(model)), local_sgd(2), mesh, timeout=20
    )
    with optimizer.join():
        train(model, optimizer, rank, range(4 - rank // 2 * 2))
        if rank < 2:
            fsdp.save(folder, model, optimizer)
    return whole(model), loss(model, 0, 9).item(), optimizer.clock


def test_a_replica_may_run_out_of_data_before_the_other(tmp_path: Path) -> None:
    found = run_ranks(4, uneven, tmp_path, timeout=120)
    assert [path.name for path in tmp_path.iterdir()] == ["replica_0"]
    for parameters, after, clock in found:
        assert same(parameters, found[0][0])
        assert (after, clock) == (found[0][1], 4)


# -------------------------------------------------------------------------- checkpoints


def resumed(rank: int, folder: Path) -> list[dict[str, Any]]:
    mesh = mesh_of_four()
    resume_fine_tuning(rank, folder, mesh)
    save_and_load_alone(rank, folder, mesh)
    methods = [
        gossip_sgd("one_peer_exponential", period=2),
        local_sgd(2, state="control_variates"),
        controlled_streaming(),
    ]
    return [
        resume(rank, folder / str(number), mesh, method) for number, method in enumerate(methods)
    ]


def save_and_load_alone(rank: int, folder: Path, mesh: DeviceMesh) -> None:
    """One rank, or one replica, saves or loads while the others step or evaluate."""
    model = sharded(mesh)
    inner = OPTIMIZERS["sgd"](groups_of(model))
    optimizer = fsdp.consensus(model, inner, local_sgd(1), mesh, timeout=20)
    for call, ranks, other in product(
        (fsdp.save, fsdp.load), ({0}, {3}, {0, 1}), (optimizer.eval, optimizer.step)
    ):
        own = functools.partial(call, folder / "alone", model, optimizer)
        with pytest.raises(RankMismatchError, match="different calls"):
            (own if rank in ranks else other)()


def resume_fine_tuning(rank: int, folder: Path, mesh: DeviceMesh) -> None:
    """A frozen base, a layer frozen midway, one without gradients, grown buffers, NumPy rates."""

    def make(seed: int, wrapper: Any = lambda model: model) -> tuple[Any, ConsensusOptimizer]:
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(6, 400), nn.Linear(400, 400), nn.Linear(400, 3))
        model[1].requires_grad_(False)
        model.unused = nn.Parameter(torch.ones(2))
        model.register_buffer("seen", torch.zeros(0))
        model = wrapper(fully_shard(model, mesh=mesh["shard"]) or model)
        inner = OPTIMIZERS["adamw"](model.parameters())
        return model, fsdp.consensus(model, inner, diloco(2), mesh, timeout=20)

    def pieces(model: nn.Module, optimizer: ConsensusOptimizer) -> list[Any]:
        state = optimizer.inner.state_dict()["state"]
        moments = {
            i: (each["step"], each["exp_avg"].to_local()) for i, each in state.items() if each
        }
        return [[p.to_local() for p in model.parameters()], [*model.buffers()], moments]

    model, optimizer = make(0)
    optimizer.param_groups[0].update(lr=np.float64(0.02), initial_lr=0.5)
    train(model, optimizer, rank, range(3))
    model[0].requires_grad_(False)
    model.seen = torch.arange(3.0 + rank // 2)
    fsdp.save(folder / "tuned", model, optimizer)
    written = sum(path.stat().st_size for path in (folder / "tuned").rglob("*.distcp"))
    assert written < 2 * 400 * 400 * 4
    (link := folder / f"link {rank}").symlink_to("tuned")
    for is_frozen in False, True:
        other, again = make(1, functools.partial(torch.compile, backend="eager"))
        other.get_submodule("0").requires_grad_(not is_frozen)
        fsdp.load(link, other, again)
        torch.testing.assert_close(pieces(other, again), pieces(model, optimizer), rtol=0, atol=0)
        assert [again.param_groups[0][key] for key in ("lr", "initial_lr")] == [0.02, 0.5]


def resume(rank: int, folder: Path, mesh: DeviceMesh, method: Method) -> dict[str, Any]:
    def make() -> tuple[nn.Module, fsdp.FSDPOptimizer]:
        model = sharded(mesh)
        inner = OPTIMIZERS["adamw"](groups_of(model))
        return model, fsdp.consensus(model, inner, method, mesh, timeout=20)

    model, optimizer = make()
    train(model, optimizer, rank, range(3))
    with (
        optimizer.averaged(),
        pytest.raises(RuntimeError, match=r"fsdp.save\(\) was called inside"),
    ):
        fsdp.save(folder, model, optimizer)
    fsdp.save(folder, model, optimizer)
    saved = whole(model)
    train(model, optimizer, rank, range(3, 7))
    other, again = make()
    with again.averaged(), pytest.raises(RuntimeError, match=r"fsdp.load\(\) was called inside"):
        fsdp.load(folder, other, again)
    fsdp.load(folder, other, again)
    loaded, clock = whole(other), again.clock
    train(other, again, rank, range(3, 7))
    with pytest.raises(FileNotFoundError, match=r"fsdp\.save"):
        fsdp.load(folder / "elsewhere", other, again)
    return {
        "loaded": same(loaded, saved),
        "clock": clock,
        "went on": same(whole(other), whole(model)),
        "rounds": [optimizer.rounds, again.rounds],
        "saved": saved,
    }


def test_training_resumes_bitwise_identically_on_every_rank(tmp_path: Path) -> None:
    ranks = run_ranks(4, resumed, tmp_path, timeout=120)
    for outcome, rounds in zip(chain(*ranks), 4 * [3, 3, 7], strict=True):
        assert outcome["loaded"]
        assert outcome["went on"]
        assert (outcome["clock"], outcome["rounds"]) == (3, [rounds, rounds])
    saved = [rank[0]["saved"] for rank in ranks]
    assert not same(saved[0], saved[2])
    assert sorted(path.name for path in (tmp_path / "0").iterdir()) == ["replica_0", "replica_1"]
    one = run_ranks(2, loads_elsewhere, tmp_path / "0")
    assert same(one[0], saved[0])


def loads_elsewhere(rank: int, folder: Path) -> dict[str, Tensor]:
    """A replica on one rank takes what two ranks saved, and does so at the same step."""
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard"))
    model = sharded(mesh)
    inner = OPTIMIZERS["adamw"](groups_of(model))
    optimizer = fsdp.consensus(model, inner, local_sgd(2), mesh, timeout=20)
    fsdp.load(folder, model, optimizer)
    found = whole(model)
    train(model, optimizer, rank, range(3, 5))
    assert optimizer.clock == 5
    return found


def saved_by_fewer(rank: int, folder: Path) -> tuple[int, dict[str, Tensor]]:
    """Four replicas save, then two in the same folder; what four load then."""

    def make(replicas: int) -> tuple[nn.Module, fsdp.FSDPOptimizer]:
        shape = (replicas, 4 // replicas)
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard"))
        model = sharded(mesh)
        inner = OPTIMIZERS["sgd"](groups_of(model))
        return model, fsdp.consensus(model, inner, local_sgd(9), mesh, timeout=20)

    for replicas, steps in ((4, range(2)), (2, range(3))):
        model, optimizer = make(replicas)
        train(model, optimizer, rank, steps)
        fsdp.save(folder, model, optimizer)
    model, optimizer = make(4)
    fsdp.load(folder, model, optimizer)
    return optimizer.clock, whole(model)


def test_replicas_that_are_gone_leave_nothing_behind_that_is_loaded(tmp_path: Path) -> None:
    found = run_ranks(4, saved_by_fewer, tmp_path, timeout=120)
    assert [clock for clock, _ in found] == [3] * 4
    for m in range(2):  # replica m loads number m modulo two
        assert same(found[m][1], found[m + 2][1])


# -------------------------------------------------------------------------- refusals


def refused(rank: int) -> list[str]:
    mesh = mesh_of_four()

    def attempt(model: nn.Module, call: Callable[[nn.Module, Any], Any]) -> str:
        with pytest.raises((ValueError, TypeError)) as raised:
            call(model, torch.optim.SGD(model.parameters(), lr=0.1))
        return str(raised.value)

    across_all = Net()
    fully_shard(across_all, mesh=mesh)
    over_all_ranks = Net()
    fully_shard(over_all_ranks, mesh=init_device_mesh("cpu", (4,)))

    def wrap(model: nn.Module, inner: Any, **names: str) -> Any:
        return fsdp.consensus(model, inner, local_sgd(1), mesh, timeout=20, **names)

    return [
        attempt(across_all, wrap),
        attempt(over_all_ranks, wrap),
        attempt(Net(), wrap),
        attempt(sharded(mesh), functools.partial(wrap, replicate="node")),
        attempt(sharded(mesh), lambda m, o: ConsensusOptimizer(o, local_sgd(1), timeout=20)),
    ]


def test_R058_what_is_not_sharded_inside_a_replica_alone_is_refused() -> None:
    parts = [
        "is on the ranks [0, 1, 2, 3] | mesh=mesh['shard']",
        "is on the ranks [0, 1, 2, 3] | mesh=mesh['shard']",
        "is not sharded | mesh=mesh['shard']",
        "needs 'node' and 'shard' | replicate=",
        "a DTensor on 2 ranks | fsdp.consensus(",
    ]
    for texts in run_ranks(4, refused):
        for text, wanted in zip(texts, parts, strict=True):
            assert all(part in text for part in wanted.split(" | ")), text
    assert not dist.is_initialized()


def measure_in_tensor_parallel(rank: int) -> tuple[float, list[float], float]:
    """Two replicas on two ranks each, which share one weight and both have the other whole."""
    mesh = mesh_of_four()
    replica = mesh["replica"].get_local_rank()
    shared = torch.full((4, 2), float(replica))
    parts = [
        nn.Parameter(distribute_tensor(shared, mesh["shard"], [Shard(0)])),
        nn.Parameter(torch.full((8,), float(replica))),
    ]
    ways = [TorchTransport(mesh[name].get_group(), timeout=30) for name in ("replica", "shard")]
    records: list[RoundRecord] = []
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(parts, lr=0.1),
        dppf(alpha=0.5, lam=0.2, period=1),
        transport=ways[0],
        shards=ways[1],
        broadcast=False,
        telemetry=records.append,
    )
    distance = optimizer.consensus_distance()
    optimizer.step()
    assert records[0].radius is not None
    return distance, [float(p.detach().to_local()[0, 0]) for p in parts[:1]], records[0].radius


def test_what_all_ranks_of_a_replica_hold_whole_counts_once() -> None:
    for distance, values, radius in run_ranks(4, measure_in_tensor_parallel):
        assert distance == pytest.approx(0.5 * 16**0.5)  # 8 values that are shared, 8 that are not
        assert radius == pytest.approx(0.5 * 16**0.5)
        assert min(values[0], 1 - values[0]) == pytest.approx(0.2)  # 0.5 (0.5 - 0.2 / 2)


# -------------------------------------------------------------------------- unequal shards


def with_empty_shards(rank: int, mesh: DeviceMesh, method: Method, folder: Path) -> None:
    """Two layers have one row each, so the second rank of a replica holds nothing of them."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 1), nn.Linear(1, 6), nn.Linear(6, 1))
    average = fully_shard(copy.deepcopy(model).requires_grad_(False), mesh=mesh["shard"])
    fully_shard(model, mesh=mesh["shard"])
    optimizer = fsdp.consensus(
        model, OPTIMIZERS["adamw"](model.parameters()), method, mesh, timeout=20
    )
    optimizer.models.append(average)

    def take_steps() -> None:
        for step in range(3):
            optimizer.zero_grad()
            model(batch(rank, step)[0]).square().mean().backward()
            optimizer.step()
            with torch.no_grad():
                for slow, fast in zip(average.parameters(), model.parameters(), strict=True):
                    slow.lerp_(fast, 0.1)

    def of_replicas(*modules: nn.Module) -> Tensor:
        parts = [p.detach().full_tensor().flatten() for m in modules for p in m.parameters()]
        return optimizer.transport.gather(torch.cat(parts))

    take_steps()
    rows = of_replicas(model)
    distance = (rows - rows.mean(0)).square().sum(1).mean().sqrt().item()
    assert optimizer.consensus_distance() == pytest.approx(distance, rel=1e-3, abs=1e-6)
    mean = of_replicas(model, average).mean(0)
    with optimizer.averaged():
        torch.testing.assert_close(of_replicas(model, average), mean.expand(2, -1))
    fsdp.save(folder, model, optimizer)
    fsdp.load(folder, model, optimizer)
    optimizer.set_method(quantized_gradients())
    take_steps()
    assert torch.equal(*of_replicas(model, average))


def with_a_bias_on_one_shard(rank: int, mesh: DeviceMesh) -> None:
    """Tensor parallelism, in which only the first rank of a replica adds a layer's bias."""
    ways = [TorchTransport(mesh[name].get_group(), timeout=30) for name in ("replica", "shard")]
    parts = [nn.Parameter(torch.full((4,), rank // 2 * 2.0)) for _ in range(2 - rank % 2)]
    inner = torch.optim.SGD(parts, lr=0.1)
    optimizer = ConsensusOptimizer(
        inner, local_sgd(2), transport=ways[0], shards=ways[1], broadcast=False
    )
    optimizer.step()
    with optimizer.averaged():
        assert all(part.tolist() == [1.0] * 4 for part in parts)
    with pytest.raises(ValueError, match=r"hold \[2, 1\] tensors.* a piece of each parameter"):
        optimizer.consensus_distance()


def with_unequal_shards(rank: int, folder: Path) -> None:
    mesh = mesh_of_four()
    methods = controlled_streaming(), local_sgd(2, state="average"), quantized_gradients()
    for number, method in enumerate(methods):
        with_empty_shards(rank, mesh, method, folder / str(number))
    with_a_bias_on_one_shard(rank, mesh)


def test_collective_calls_serve_replicas_whose_shards_are_unequal(tmp_path: Path) -> None:
    run_ranks(4, with_unequal_shards, tmp_path, timeout=time_limit(120))
