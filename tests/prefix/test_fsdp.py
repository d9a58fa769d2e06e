"""FSDP2 scripts that know nothing of the package, against plain PyTorch on unsharded copies."""

import gc
import io
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_model_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.testing import assert_close

from consensus_opt import local_sgd
from consensus_opt.integrations import fsdp
from consensus_opt.patching import instances
from consensus_opt.prefix import notices, patches
from consensus_opt.prefix.hidden_optimizer import HiddenOptimizer
from consensus_opt.prefix.local_steps.supervisor import own_weights
from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, output_of
from tests.support.harness import run_ranks
from tests.support.problems import flat, loss_of
from tests.support.quantized import network
from tests.support.thoroughness import long

STEPS = 6
PERIOD = 4
MAX_NORM = 0.3
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.5)  # its state has no count of the steps
FORMS = {
    "sharded": StateDictOptions(),
    "flattened": StateDictOptions(flatten_optimizer_state_dict=True),
    "full": StateDictOptions(full_state_dict=True, cpu_offload=True, broadcast_from_rank0=True),
}


def start(replica_size: object, method: str = "", steps: int | None = STEPS) -> None:
    text = method or "quantized_gradients(bits=8)"
    options = f"replica-size={replica_size},method={text.encode().hex()}"
    if method and steps:
        options += f",total-steps={steps}"
    patches.start(options)


@contextmanager
def saying(part: str) -> Iterator[None]:
    notices.say.cache_clear()
    with redirect_stderr(io.StringIO()) as printed:
        yield
    assert printed.getvalue().count(part) == (dist.get_rank() == 0), printed.getvalue()


@cache
def mesh_of(*shape: int) -> Any:
    return init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner"))


def sharded(model: Any = None, **options: Any) -> Any:
    model = model or network()
    fully_shard(model[0], **options)
    return fully_shard(model, **options)


def whole(model: nn.Module) -> Tensor:
    return torch.cat([p.full_tensor().detach().flatten() for p in model.parameters()])


def own(model: nn.Module) -> Tensor:
    with own_weights():
        return whole(model)


def of_all_ranks(model: nn.Module) -> list[Any]:
    rows = [None] * dist.get_world_size()
    dist.all_gather_object(rows, own(model))
    return rows


def are_identical(model: nn.Module) -> bool:
    first, *others = of_all_ranks(model)
    return all(torch.equal(first, each) for each in others)


def hidden(optimizer: Any) -> Any:
    (found,) = (each for each in instances(HiddenOptimizer) if each.inner is optimizer)
    return found


def train(model: Any, *optimizers: Any, steps: range = range(STEPS), defer: Any = None) -> None:
    """Take steps of two backward passes each, with clipping."""
    for step in steps:
        for part in range(2):
            (defer or model.set_requires_gradient_sync)(part == 1)
            loss_of(model, dist.get_rank(), 2 * step + part).backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()


def expected(workers: int, steps: int = STEPS, make: Callable[..., Any] = SGD) -> list[Tensor]:
    """Return each worker's weights under local SGD, whose first gradient is that of all ranks."""
    everyone = torch.arange(dist.get_world_size())
    models = [network() for _ in range(workers)]
    optimizers = [make(each.parameters()) for each in models]
    for step in range(steps):
        for model, optimizer, own in zip(models, optimizers, everyone.chunk(workers), strict=True):
            ranks = (own if step else everyone).tolist()
            losses = [loss_of(model, rank, 2 * step + part) for rank in ranks for part in range(2)]
            (sum(losses) / len(ranks)).backward()
            assert nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM
            optimizer.step()
            optimizer.zero_grad()
        if step + 1 in (PERIOD, STEPS):
            mean = torch.stack(list(map(flat, models))).mean(0)
            for model in models:
                nn.utils.vector_to_parameters(mean.clone(), model.parameters())
    return list(map(flat, models))


def save(path: Path, model: nn.Module, optimizer: Any, form: str) -> None:
    weights, state = get_state_dict(model, optimizer, options=FORMS[form])
    if form != "full":
        dcp.save({"model": weights, "optimizer": state}, checkpoint_id=path)
    elif dist.get_rank() == 0:
        torch.save({"model": weights, "optimizer": state}, path)


def resumed(path: Path, form: str, make: Callable[..., Any] = SGD) -> tuple[Any, Any]:
    model = sharded()
    optimizer = make(model.parameters())
    saved: Any = {"model": {}, "optimizer": {}}
    if form != "full":
        saved["model"], saved["optimizer"] = get_state_dict(model, optimizer, options=FORMS[form])
        dcp.load(saved, checkpoint_id=path)
    elif dist.get_rank() == 0:
        saved = torch.load(path, weights_only=True)
    set_model_state_dict(model, saved["model"], options=FORMS[form])
    set_optimizer_state_dict(model, optimizer, saved["optimizer"], options=FORMS[form])
    return model, optimizer


def assert_quantized(model: nn.Module, make: Callable[..., Any] = SGD) -> None:
    (exact,) = expected(1, make=make)
    assert are_identical(model)
    assert 1e-4 < (whole(model) - exact).norm() / (flat(network()) - exact).norm() < 0.02


def with_quantized_gradients(rank: int) -> None:
    start("auto")
    model = sharded(mesh=mesh_of(2, 2))
    optimizer = SGD(model.parameters())
    with saying("Training starts on 2 workers of 2 ranks"):
        train(model, optimizer, defer=model.set_requires_all_reduce)
    assert_quantized(model)
    assert type(optimizer) is torch.optim.SGD
    assert "consensus" not in str(optimizer.state_dict()["param_groups"])
    padded_shard = sum((len(p) + 1) // 2 * p[0].nbytes for p in network().parameters())
    summary = hidden(optimizer).summary()
    assert summary["link_bytes"] > 2 * (summary["bytes_sent"] + padded_shard)  # the first step's
    assert summary["ddp_bytes"] == pytest.approx(STEPS * padded_shard, rel=0.03)
    assert summary["bytes_sent"] < 0.5 * summary["ddp_bytes"]

    model = sharded()
    with saying("Nothing is quantized under FSDP that shards over all 4 ranks"):
        train(model, SGD(model.parameters()))
    assert_close(whole(model), expected(1)[0])

    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    model = parallelize_module(network(), mesh_of(2, 2)["inner"], plan)
    sharded(model, mesh=mesh_of(2, 2)["outer"])
    loss_of(model, rank // 2, 0).backward()
    with saying("without tensor, pipeline or expert parallelism"):
        SGD(model.parameters()).step()


def test_a_hybrid_mesh_gets_quantized_gradients_and_other_meshes_a_line() -> None:
    run_ranks(4, with_quantized_gradients)


def with_habits(rank: int) -> None:
    start(1)
    # As under Accelerate, the optimizer and its scheduler are older than the sharded parameters.
    model = network()
    optimizer = SGD(model.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 100)
    model[0].weight.data += rank  # as if the ranks had different seeds
    with saying("FSDP keeps 2 replicas"):
        optimizer.param_groups[0]["params"] = list(sharded(model).parameters())
    train(model, optimizer)
    assert_quantized(model)

    # Only the layers are sharded, and two optimizers replace one that has been freed.
    model = network()
    for number in 0, 2, 3:
        fully_shard(model[number])
    make = partial(SGD, momentum=0)
    train(model, make(model.parameters()), steps=range(3), defer=bool)
    gc.collect()
    optimizers = make(model[0].parameters()), make(model[1:].parameters())
    train(model, *optimizers, steps=range(3, STEPS), defer=bool)
    assert_quantized(model, make)

    mesh = mesh_of(1, 2)
    model = sharded(mesh=mesh["inner"])
    names = {"replicate": "outer", "shard": "inner"}
    train(model, fsdp.consensus(model, SGD(model.parameters()), local_sgd(2), mesh, **names))
    assert_close(whole(model), expected(1)[0])


def test_replicas_of_one_rank_stay_identical_and_the_scripts_own_method_wins() -> None:
    run_ranks(2, with_habits)


def with_frozen_models(rank: int, change: str) -> None:
    start(1)
    model = sharded(network().requires_grad_(False))
    weight, x = model[0].weight, torch.ones(1, network()[0].in_features)
    own_file = {name: each.clone() for name, each in model.state_dict().items()}
    optimizer = torch.optim.Adagrad(model.parameters())  # it makes its state at once
    assert_close(model(x), network()(x))
    model.reshard()
    assert 2 * weight.to_local().numel() == weight.numel()

    if change == "unfrozen":
        train(model.requires_grad_(True), SGD(model.parameters()))
        assert_quantized(model)
        train(model, optimizer, steps=range(1))
    elif change == "adapter":
        adapted = fully_shard(nn.Sequential(model, nn.LayerNorm(model(x).shape[-1])))
        assert weight.device_mesh == adapted[1].weight.device_mesh
    else:
        trained = sharded()
        weight.detach().lerp_(trained[0].weight.detach(), 0.5)  # as for a moving average
    assert model[0].weight is weight
    assert weight.to_local().numel() == weight.numel()
    assert change == "unfrozen" or torch.equal(whole(model), flat(network()))
    weight.detach().zero_()
    model.load_state_dict(own_file)
    assert torch.equal(whole(model), flat(network()))


@pytest.mark.parametrize("change", ["unfrozen", "adapter", "trained twin"])
def test_a_frozen_model_gets_replicas_only_once_fsdp_trains_something(change: str) -> None:
    run_ranks(2, with_frozen_models, change)


def with_a_frozen_file_of_replicas(rank: int) -> None:
    saved = sharded(mesh=mesh_of(2, 1)).state_dict()
    start(1)
    model = sharded(network().requires_grad_(False).to("meta"), mesh=init_device_mesh("cpu", (2,)))
    model.load_state_dict(saved, assign=True)
    x = torch.ones(1, network()[0].in_features)
    assert_close(model(x), network()(x))


def test_a_frozen_model_opens_a_file_that_was_saved_with_replicas() -> None:
    run_ranks(2, with_a_frozen_file_of_replicas)


def with_local_steps(rank: int, folder: Path) -> None:
    model = sharded()
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer, steps=range(2))
    for form in FORMS:
        save(folder / f"plain {form}", model, optimizer, form)

    start(2, f"local_sgd({PERIOD})")
    model = sharded(reshard_after_forward=2)
    optimizer = SGD(model.parameters())
    train(model, optimizer, steps=range(PERIOD + 1))
    assert_close(own(model), expected(2, steps=PERIOD + 1)[rank // 2])
    assert_close(mean := whole(model), expected(2, steps=PERIOD)[0])
    nn.utils.vector_to_parameters(mean, (twin := network()).parameters())
    with torch.no_grad():
        assert_close(loss_of(model.eval(), 0, 0), loss_of(twin, 0, 0))
    model.train().reshard()
    for form in FORMS:
        save(folder / form, model, optimizer, form)
    train(model, optimizer, steps=range(PERIOD + 1, STEPS))
    assert_close(whole(model), expected(2)[0])

    for form in FORMS:
        model, optimizer = resumed(folder / form, form)
        assert torch.equal(whole(model), mean), form
        train(model, optimizer, steps=range(PERIOD + 1, STEPS))
        assert hidden(optimizer).clock == STEPS, form
        model, optimizer = resumed(folder / f"plain {form}", form, torch.optim.AdamW)
        train(model, optimizer, steps=range(2, 3))
        assert hidden(optimizer).clock == 3, form
    if rank == 0:
        torch.save(mean, folder / "weights")


def without_local_steps(rank: int, folder: Path) -> None:
    for has_prefix in False, True:
        if has_prefix:
            start(1)
        for form in FORMS:
            model, optimizer = resumed(folder / form, form)
            assert torch.equal(whole(model), torch.load(folder / "weights")), form
            train(model, optimizer, steps=range(2))
            assert are_identical(model)


def test_local_steps_end_with_the_mean_and_a_job_can_add_or_drop_them(tmp_path: Path) -> None:
    run_ranks(4, with_local_steps, tmp_path)
    run_ranks(2, without_local_steps, tmp_path)


def with_method(rank: int, method: str, folder: Path) -> None:
    start(2, method)
    model = sharded()
    optimizer = torch.optim.AdamW(model.parameters())
    get_state_dict(model, optimizer)  # Adam counts this as a step
    train(model, optimizer, steps=range(3))
    save(folder, model, optimizer, "sharded")
    model, optimizer = resumed(folder, "sharded", torch.optim.AdamW)
    train(model, optimizer, steps=range(3, STEPS - 1))
    assert not are_identical(model)
    train(model, optimizer, steps=range(STEPS - 1, STEPS))
    assert are_identical(model)


def test_a_resumed_job_averages_in_its_last_step(tmp_path: Path) -> None:
    run_ranks(4, with_method, "dppf(period=2)", tmp_path)


def with_offloading(rank: int) -> None:
    start(1, "controlled_streaming")
    with saying("controlled_streaming selects low_rank_gradients here"):
        model = sharded()
        train(model, SGD(model.parameters()), steps=range(3))
    assert are_identical(model)
    with saying("low-rank gradients cannot serve FSDP's offloading"):
        model = sharded(offload_policy=CPUOffloadPolicy(pin_memory=False))
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer, steps=range(STEPS - 1))
    assert not are_identical(model)
    train(model, optimizer, steps=range(STEPS - 1, STEPS))
    assert are_identical(model)


def test_streaming_takes_local_steps_only_with_offloading() -> None:
    run_ranks(2, with_offloading)


def with_moves(rank: int, method: str) -> None:
    """A round trip through float64 gives each parameter new memory, as one through the CPU does."""
    start(1, method)
    results = []
    for moves in False, True:
        model = sharded(mesh=mesh_of(2, 1))
        optimizer = SGD(model.parameters())
        for step in range(STEPS):
            train(model, optimizer, steps=range(step, step + 1))
            if moves:
                model.to("cpu").to(torch.float64).to(torch.float32)
        results.append(whole(model))
    assert torch.equal(*results)
    torch.__future__.set_swap_module_params_on_conversion(True)
    model.load_state_dict({name: 0 * each for name, each in model.state_dict().items()})
    assert not whole(model).any()


@pytest.mark.parametrize("method", ["", "controlled_streaming", f"local_sgd({PERIOD})"])
def test_moving_a_model_between_steps_changes_no_result(method: str) -> None:
    run_ranks(2, with_moves, method)


def with_special_cases(rank: int) -> None:
    start(1, f"local_sgd({PERIOD})")
    # The model is built on the meta device, with each rank's own seed, and computes in bf16.
    mesh = init_device_mesh("cpu", (2,))
    with torch.device("meta"):
        model = sharded(mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    torch.manual_seed(rank)
    for parameter in model.to_empty(device="cpu").parameters():
        parameter.detach().to_local().normal_(std=0.1)
    optimizer = SGD(model.parameters())
    train(model, optimizer, steps=range(1))
    assert are_identical(model)
    assert hidden(optimizer).summary()["link_bytes"] > 2 * len(whole(model))

    # The second optimizer cannot take local steps, after the first has begun with them.
    model = sharded()
    outside = nn.Parameter(torch.zeros(rank + 1))
    with saying("--method has no effect under FSDP with trained parameters"):
        train(model, SGD(model[0].parameters()), SGD([*[*model.parameters()][2:], outside]))
    assert_close(whole(model), expected(1)[0])

    # One rank overflows in the step of a round.
    model = sharded()
    optimizer = SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu")
    for step in range(PERIOD):
        factor = torch.inf if (rank, step) == (1, PERIOD - 1) else 1
        scaler.scale(factor * loss_of(model, rank, step)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert are_identical(model)

    if hasattr(model, "set_force_sum_reduction_for_comms"):  # gloo has no other way to divide
        model = fully_shard(network())
        model.set_force_sum_reduction_for_comms(True)
        model.set_gradient_divide_factor(8.0)
        SGD(model.parameters()).step(lambda: loss_of(model, rank, 0).backward())
        plain = network()
        loss_of(plain, rank, 0).backward()
        assert_close(model[0].weight.grad.full_tensor(), 2 / 8 * plain[0].weight.grad)


def test_local_steps_with_a_meta_model_an_obstacle_an_overflow_and_a_divide_factor() -> None:
    run_ranks(2, with_special_cases)


@long
def test_trainer_trains_and_resumes_behind_the_prefix(tmp_path: Path) -> None:
    prefix = *RUN, "--method", "dppf(period=2)", "--replica-size", 1, "--"
    torchrun = BIN / "torchrun", "--standalone", "--nproc-per-node", 2
    output = output_of(*prefix, *torchrun, "-m", "tests.prefix.fsdp_trainer", tmp_path)
    assert output.count("Training starts on 2 workers of 1 rank") == 5
    assert len(re.findall(r"ended at step 5\..*\n.*Time: 2 steps", output)) == 2
    assert "has no effect" not in output


def test_our_trainer_switches_the_prefix_on(tmp_path: Path) -> None:
    torchrun = BIN / "torchrun", "--standalone", "--nproc-per-node", 2
    output = output_of(*torchrun, "-m", "tests.prefix.fsdp_trainer", tmp_path, "ours")
    assert output.count("Training starts on 2 workers of 1 rank") == 2
    assert re.search(r"ended at step 5\..*dppf.*\n.*Time: 2 steps", output)


def test_our_strategy_validates_saves_and_resumes_the_mean(tmp_path: Path) -> None:
    torchrun = BIN / "torchrun", "--standalone", "--nproc-per-node", 2
    output = output_of(*torchrun, "-m", "tests.prefix.fsdp_lightning", tmp_path)
    assert output.count("Training starts on 2 workers of 1 rank") == 4
    assert "has no effect" not in output
