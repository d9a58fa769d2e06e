"""``low_rank_gradients()`` on real ranks: scripts get what DDP promises, at a part of its bytes."""

import copy
import io
import pickle
import re
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

from consensus_opt import (
    ConsensusOptimizer,
    LowRankState,
    RoundRecord,
    low_rank_gradients,
    low_rank_hook,
)
from tests.support.harness import run_ranks
from tests.support.low_rank_gradients import (
    WIDTH,
    batch,
    flat,
    held_out_loss,
    log_lines,
    loss_of,
    network,
)

STEPS = 60
SHARE = 1
"""Fixes the ranks in the shortest jobs, in which control would send these matrices whole."""
FACTORS = 1 / 12
"""A step with factors sends less than this share of DDP's bytes, and one in 4 bits 1/7."""


class Job:
    """One rank of a script, with the method or without the package."""

    def __init__(
        self, rank: int, method: Any, net: nn.Module | None = None, size: int = 1, **ddp: Any
    ) -> None:
        self.rank = rank
        self.net = net or network()
        self.model: Any = DDP(self.net, **ddp)
        self.optimizer: Any = torch.optim.AdamW(self.net.parameters(), 0.003)
        self.records: list[RoundRecord] = []
        if method is not None:
            options = {"model": self.model, "telemetry": self.records.append, "replica_size": size}
            self.optimizer = ConsensusOptimizer(self.optimizer, method, **options)

    def loss(self, step: int) -> Tensor:
        return loss_of(self.model, self.rank, step)

    def step(self, step: int) -> None:
        self.optimizer.zero_grad()
        self.loss(step).backward()
        self.optimizer.step()

    def train(self, step: Callable[[int], None] | None = None, steps: int = STEPS) -> Job:
        for number in range(steps):
            (step or self.step)(number)
        return self

    @property
    def weights(self) -> Tensor:
        return flat(self.net.parameters())

    @property
    def whole_matrices(self) -> int:
        """How many of the matrices travel in 4 bits."""
        groups = self.optimizer.workers.own.exchange.groups
        return sum(len(each.members) - len(each.matrices) for each in groups)

    @property
    def share(self) -> float:
        """The share of DDP's bytes in the last step."""
        return self.records[-1].bytes_sent / self.records[-1].ddp_step_bytes


class Result(NamedTuple):
    state: Tensor
    loss: float
    plain_loss: float
    share: float
    whole: int
    log: str


def accumulation(rank: int, method: Any, averages_each_pass: bool = False) -> Job:
    job = Job(rank, method)

    def step(number: int) -> None:
        job.optimizer.zero_grad()
        with nullcontext() if averages_each_pass else job.model.no_sync():
            job.loss(500 + number).backward()
        job.loss(number).backward()
        job.optimizer.step()

    return job.train(step)


def overflow(rank: int, method: Any) -> Job:
    job, scaler = Job(rank, method), GradScaler("cpu", growth_interval=15)

    def step(number: int) -> None:
        job.optimizer.zero_grad()
        factor = torch.inf if (rank, number) == (1, 35) else 1
        scaler.scale(job.loss(number) * factor).backward()
        before = job.weights
        scaler.step(job.optimizer)
        scaler.update()
        assert torch.equal(before, job.weights) == (number == 35)

    return job.train(step)


def spike(rank: int, method: Any) -> Job:
    job, norms = Job(rank, method), []

    def step(number: int) -> None:
        job.optimizer.zero_grad()
        (job.loss(number) * (1e4 if (rank, number) == (1, 30) else 1)).backward()
        norms.append(nn.utils.clip_grad_norm_(job.net.parameters(), 1.0))
        job.optimizer.step()

    job.train(step)
    assert max(norms[31:]) < 3 * max(norms[:30])
    return job


class Checkpointed(nn.Module):
    def __init__(self, is_reentrant: bool) -> None:
        super().__init__()
        self.layers, self.is_reentrant = network(), is_reentrant

    def forward(self, x: Tensor) -> Tensor:
        return checkpoint(self.layers[1:], self.layers[0](x), use_reentrant=self.is_reentrant)


class Altered(nn.Module):
    """The network, with a layer that is never used, or with a forward pass that clamps a weight."""

    def __init__(self, clamps: bool) -> None:
        super().__init__()
        self.layers, self.clamps = network(), clamps
        self.unused = None if clamps else nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        if self.clamps:
            self.layers[0].weight.data.clamp_(-0.05, 0.05)
        return self.layers(x)


class WithTeacher(nn.Module):
    """The network, and a moving average of it that the forward pass updates, as in MoCo."""

    def __init__(self) -> None:
        super().__init__()
        self.student, self.teacher = network(), network().requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        pairs = zip(self.teacher.parameters(), self.student.parameters(), strict=True)
        for average, p in pairs if self.training else ():
            average.data = average.data.lerp(p.data, 0.001)
        return self.student(x)


def with_network(rank: int, method: Any, make: Callable[[], nn.Module], **ddp: Any) -> Job:
    return Job(rank, method, make(), **ddp).train()


def compiled(rank: int, method: Any, is_inside: bool) -> Job:
    torch.compiler.reset()
    net = torch.compile(network(), backend="aot_eager", fullgraph=True) if is_inside else None
    job = Job(rank, method, net)
    if not is_inside:
        job.model = torch.compile(job.model, backend="aot_eager")
    return job.train()


def in_eval_mode(rank: int, method: Any) -> Job:
    return Job(rank, method, network().eval()).train()


def masked(rank: int, method: Any) -> Job:
    job = Job(rank, method)
    weight = job.net[0].weight
    mask, before = torch.rand(weight.shape) < 0.5, weight.detach().clone()
    job.optimizer.param_groups[0]["weight_decay"] = 0
    weight.register_hook(lambda gradient: gradient * mask)
    job.train()
    assert torch.equal(weight[~mask], before[~mask])
    return job


def own_data(rank: int, method: Any) -> Job:
    job = Job(rank, method)

    def step(number: int) -> None:
        job.optimizer.zero_grad()
        x, y = batch(rank, number)
        (job.model(x) - y - (4 * rank - 2) * x).square().mean().backward()
        job.optimizer.step()

    return job.train(step)


def sharpness_aware(rank: int, method: Any) -> Job:
    job = Job(rank, method)

    def step(number: int) -> None:
        job.optimizer.zero_grad()
        job.loss(number).backward()
        saved = [p.detach().clone() for p in job.net.parameters()]
        norm = nn.utils.get_total_norm([p.grad for p in job.net.parameters()])
        for p in job.net.parameters():
            p.data.add_(p.grad / norm, alpha=0.5)
        job.optimizer.zero_grad()
        job.loss(number).backward()
        for p, values in zip(job.net.parameters(), saved, strict=True):
            p.data.copy_(values)
        job.optimizer.step()

    return job.train(step)


def uneven_inputs(rank: int, method: Any) -> Job:
    job = Job(rank, method)
    with job.model.join():
        job.train(steps=STEPS - 20 * rank)
    job.optimizer.state.clear()  # DDP's join leaves it apart too
    job.optimizer.zero_grad()
    return job


SCRIPTS: dict[str, tuple[Callable[[int, Any], Job], str]] = {
    "plain": (partial(with_network, make=network), ""),
    "bucket views": (partial(with_network, make=network, gradient_as_bucket_view=True), ""),
    "static graph": (partial(with_network, make=network, static_graph=True), ""),
    "accumulation": (accumulation, ""),
    "overflow": (overflow, ""),
    "spike": (spike, ""),
    "checkpoint": (partial(with_network, make=partial(Checkpointed, False)), ""),
    "reentrant checkpoint": (partial(with_network, make=partial(Checkpointed, True)), ""),
    "compiled inside DDP": (partial(compiled, is_inside=True), ""),
    "compiled around DDP": (partial(compiled, is_inside=False), ""),
    "two passes": (partial(accumulation, averages_each_pass=True), "2 of 2 .* use no_sync"),
    "SAM": (sharpness_aware, "2 of 2 .* SAM"),
    "unused": (
        partial(with_network, make=partial(Altered, False), find_unused_parameters=True),
        "1 of 3 .* unused parameters",
    ),
    "written": (partial(with_network, make=partial(Altered, True)), "1 of 2 .* writes"),
    "teacher": (partial(with_network, make=WithTeacher), "2 of 2 .* writes"),
    "eval mode": (in_eval_mode, r"2 of 2 .* model\.train\(\)"),
    "masked": (masked, "1 of 2 .* masked"),
    "own data": (own_data, "2 of 2 .* data differ"),
    "uneven inputs": (uneven_inputs, "."),
}
"""Each script, and the line by which the log explains its matrices in 4 bits, if it has any."""


def run_scripts(rank: int) -> dict[str, Result]:
    results = {}
    for name, (script, _) in SCRIPTS.items():
        with log_lines() as lines:
            job = script(rank, low_rank_gradients())
        moments = (each for state in job.optimizer.state.values() for each in state.values())
        gradients = (p.grad for p in job.net.parameters() if p.grad is not None)
        state = flat([job.weights, *moments, *gradients])
        losses = held_out_loss(job.net), held_out_loss(script(rank, None).net)
        log = "\n".join(line for line in lines if "not as factors" in line)
        results[name] = Result(state, *losses, job.share, job.whole_matrices, log)
    return results


@cache
def results() -> list[dict[str, Result]]:
    return run_ranks(2, run_scripts, timeout=400)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_has_identical_ranks_and_the_plain_loss(name: str) -> None:
    first, second = (each[name] for each in results())
    assert torch.equal(first.state, second.state)
    assert first.loss < first.plain_loss + 0.03


@pytest.mark.parametrize("name", [name for name in SCRIPTS if name != "uneven inputs"])
def test_it_gets_factors_or_one_line_with_the_reason(name: str) -> None:
    first, second = (each[name] for each in results())
    reason = SCRIPTS[name][1]
    assert first.whole == int(reason[:1] or 0)
    assert reason or first.share < FACTORS
    assert len(first.log.splitlines()) == bool(reason)
    assert re.search(reason, first.log)
    assert not second.log


class Interruptible(nn.Module):
    """Raises ``error`` between its layers, in the forward or in the backward pass."""

    error: type[BaseException] | None = None
    is_in_backward = False

    def __init__(self) -> None:
        super().__init__()
        self.layers = network()
        self.seen: list[Tensor] = []

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.layers[0](x)
        self._visit(is_backward=False)
        if hidden.requires_grad:
            hidden.register_hook(lambda _: self._visit(is_backward=True))
        return self.layers[1:](hidden)

    def _visit(self, is_backward: bool) -> None:
        self.seen.append(self.layers[0].weight.detach().clone())
        if self.error is not None and is_backward == self.is_in_backward:
            raise self.error


def step_with_cache(job: Job, step: int) -> None:
    with torch.no_grad():
        job.loss(step)
    job.step(step)


def passes(rank: int) -> Tensor:
    net = Interruptible()
    job = Job(rank, low_rank_gradients(share=SHARE), net)
    job.train(partial(step_with_cache, job), steps=12)
    true, weight = job.weights, net.layers[0].weight
    x, _ = batch(0, 0)
    net.seen.clear()

    with torch.no_grad():
        cached = job.model(x)
    with job.model.no_sync():
        outputs = job.model(x)
        assert torch.equal(job.weights, true)
        outputs.sum().backward()
    assert torch.equal(cached, outputs)
    assert not torch.equal(net.seen[0], weight)
    assert [torch.equal(each, net.seen[0]) for each in net.seen] == [True] * 3
    net.eval()(x)
    assert torch.equal(net.seen[-1], weight)

    net.train()
    for twin in copy.deepcopy(job.model), pickle.loads(pickle.dumps(job.model)), copy.deepcopy(net):
        with torch.no_grad():
            assert torch.equal(twin(x), copy.deepcopy(net).eval()(x))
    assert b"consensus_opt" not in pickle.dumps(job.model)

    for net.error in KeyboardInterrupt, ZeroDivisionError:
        for net.is_in_backward in False, True:
            with pytest.raises(net.error) as caught:  # it keeps the frames of the failed pass
                net(x).sum().backward()
            assert torch.equal(job.weights, true), caught
    return true


def test_offsets_exist_only_inside_training_passes_also_after_an_error() -> None:
    assert torch.equal(*run_ranks(2, passes))


def evaluations_in_training_mode(rank: int) -> None:
    net = Interruptible()
    job = Job(rank, low_rank_gradients(share=SHARE), net).train(steps=12)
    x, _ = batch(0, 0)
    for step, without_gradients in enumerate([torch.no_grad, torch.inference_mode], 12):
        with without_gradients():
            net(x)
        assert torch.equal(net.seen[-1], net.layers[0].weight)
        job.step(step)

    checkpoint(net, x.requires_grad_(), use_reentrant=True)
    assert not torch.equal(net.seen[-1], net.layers[0].weight)


def test_an_evaluation_without_eval_gets_no_offsets() -> None:
    assert run_ranks(2, evaluations_in_training_mode) == [None, None]


def later_stage(rank: int) -> None:
    net = Interruptible()
    job = Job(rank, low_rank_gradients(share=SHARE), net).train(steps=12)
    with job.model.no_sync():  # the method lives on, but gets no more gradients
        for step in range(6):
            job.loss(step).backward()
    assert torch.equal(net.seen[-1], net.layers[0].weight)
    assert not torch.equal(net.seen[-12], net.layers[0].weight)


def test_offsets_end_soon_after_the_last_exchange() -> None:
    assert run_ranks(2, later_stage) == [None, None]


def hook_and_nodes(rank: int) -> list[Tensor]:
    found = []
    for size in 1, 2:
        wrapped = Job(rank, low_rank_gradients(share=SHARE), size=size).train(steps=20)
        hooked = Job(rank, None)
        hooked.model.register_comm_hook(LowRankState(share=SHARE, replica_size=size), low_rank_hook)
        assert torch.equal(hooked.train(steps=20).weights, wrapped.weights)
        assert wrapped.share < FACTORS
        found.append(wrapped.weights)
    return found


def test_the_hook_gives_the_wrappers_result_on_four_nodes_and_on_two_of_two_ranks() -> None:
    for weights in zip(*run_ranks(4, hook_and_nodes), strict=True):
        assert all(torch.equal(each, weights[0]) for each in weights)


def resume(rank: int) -> list[Any]:
    whole = Job(rank, low_rank_gradients()).train(steps=STEPS // 2)
    file = io.BytesIO()
    torch.save([whole.net.state_dict(), whole.optimizer.state_dict()], file)
    for step in range(STEPS // 2, STEPS):
        whole.step(step)
    found = []
    for has_our_files in True, False:
        weights, state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        job = Job(rank, low_rank_gradients())
        job.net.load_state_dict(weights)
        if has_our_files or rank:  # the other rank has only the script's own state
            job.optimizer.load_state_dict(state)
            loaded = job.optimizer.state_dict()["consensus"]["history"]["residuals"]["matrices"]
            saved = state["consensus"]["history"]["residuals"]["matrices"]
            assert len(saved) == 2
            assert torch.equal(flat(each for _, each in loaded), flat(each for _, each in saved))
        else:
            job.optimizer.inner.load_state_dict(state)
        for step in range(STEPS // 2, STEPS):
            job.step(step)
        assert held_out_loss(job.net) < held_out_loss(whole.net) + 0.01
        assert job.share < FACTORS
        found.append(job.weights)
    return found


def test_a_resume_keeps_the_residuals_and_needs_none() -> None:
    assert all(map(torch.equal, *run_ranks(2, resume), strict=True))


def settings(rank: int) -> dict[str, RoundRecord]:
    methods = {
        "default": low_rank_gradients(),
        "loose": low_rank_gradients(tolerance=2),
        "share": low_rank_gradients(share=0.5),
        "budget": low_rank_gradients(max_bytes=1500),
        "link": low_rank_gradients(max_bytes="link"),
    }
    return {name: Job(rank, each).train(steps=30).records[-1] for name, each in methods.items()}


def test_tolerance_share_and_max_bytes_set_the_bytes_and_records_have_the_distance() -> None:
    found, others = run_ranks(2, settings)
    default = found["default"]
    assert 0 < default.distance < 1.5 * default.target
    assert default.limit is None
    assert default.bits == pytest.approx(32 * default.bytes_sent / default.ddp_step_bytes, rel=0.1)
    assert found["loose"].target == pytest.approx(2 * default.target, rel=0.2)
    assert found["loose"].bytes_sent < default.bytes_sent
    assert found["loose"].distance > default.distance
    assert found["share"].bytes_sent == pytest.approx(0.5 * 2 * WIDTH**2 / 8, rel=0.25)
    assert found["budget"].bytes_sent <= 1500
    assert found["link"].bytes_sent == others["link"].bytes_sent
    assert found["budget"].limit == "max_bytes=1500"
