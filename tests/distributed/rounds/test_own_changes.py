"""What workers derive from their own weights or gradients must not part them."""

import copy
import io
import warnings
from contextlib import redirect_stderr
from itertools import product
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune

from consensus_opt import (
    ConsensusOptimizer,
    auto,
    controlled_streaming,
    diloco,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.errors import PeerError, RankMismatchError
from tests.support.harness import run_ranks
from tests.support.problems import loss_of, mlp
from tests.support.problems import train as train_steps
from tests.support.shared_jobs import needs, selected

STEPS, CHANGE = 37, 20
METHODS = {"streaming": controlled_streaming(), "diloco": diloco(4), "auto": auto(link=40)}
REASONS = {"AdaLoRA": "because AdaLoRA would", "ReLoRA": "as ReLoRA does"}
PARTING = [*product(REASONS, ("streaming", "diloco"))]
HEALTHY = ("merged to evaluate", "merged to evaluate in bf16", "teacher", "frozen later")


def adapted(kind: str) -> Any:
    from peft import AdaLoraConfig, LoraConfig, get_peft_model

    layers = {"target_modules": ["0", "2"]}
    if kind == "AdaLoRA":
        schedule = {"tinit": 5, "tfinal": 8, "deltaT": 4, "total_step": STEPS}
        return get_peft_model(mlp(), AdaLoraConfig(init_r=12, target_r=4, **schedule, **layers))
    if kind == "ReLoRA" or "merged" in kind:
        model = get_peft_model(mlp(), LoraConfig(r=2, **layers), autocast_adapter_dtype=False)
        return model.bfloat16() if "bf16" in kind else model
    return mlp()


def after_step(kind: str, model: Any, teacher: nn.Module, step: int) -> None:
    if kind == "AdaLoRA":
        model.base_model.update_and_allocate(step)
    elif kind == "teacher":
        for own, followed in zip(teacher.parameters(), model.parameters(), strict=True):
            own.data.lerp_(followed.data, 0.1)
    elif step != CHANGE:
        return
    elif kind == "ReLoRA":
        torch.manual_seed(step)
        for layer in model.base_model.model[::2]:
            layer.merge()
            layer.merged_adapters.clear()
            layer.reset_lora_parameters("default", True)
    elif kind == "pruning":
        prune.l1_unstructured(model[0], "weight", 0.5)
    elif kind == "frozen later":
        model[0].requires_grad_(False)
    else:
        model.merge_adapter()
        model.unmerge_adapter()


class Run(NamedTuple):
    """The warnings, the log, whether the workers still take local steps, and the final model."""

    warnings: list[str]
    log: str
    has_rounds: bool
    frozen: Any
    trained: Any


def train(rank: int, kind: str, method: str, synchronizes: bool = False) -> Run:
    model = adapted(kind)
    teacher = copy.deepcopy(model).requires_grad_(False) if kind == "teacher" else nn.Identity()
    called = DistributedDataParallel(model) if method == "auto" else model
    both = nn.ModuleList([called, teacher])
    # Under DiLoCo the frozen weights are in the optimizer, and else outside of it.
    held = [p for p in model.parameters() if p.requires_grad or method == "diloco"]
    with warnings.catch_warnings(record=True) as caught, redirect_stderr(io.StringIO()) as log:
        warnings.simplefilter("always")
        optimizer = ConsensusOptimizer(torch.optim.AdamW(held, 0.03), METHODS[method], model=both)
        for step in range(STEPS):
            optimizer.zero_grad()
            with torch.autocast("cpu", enabled="bf16" in kind):
                loss_of(called, rank, step).backward()
            optimizer.step()
            if synchronizes and step == CHANGE:
                optimizer.synchronize()
            after_step(kind, model, teacher, step)
    frozen = [t.tolist() for t in (*model.parameters(), *model.buffers()) if not t.requires_grad]
    return Run(
        [str(each.message) for each in caught],
        log.getvalue(),
        optimizer.workers.has_rounds,
        model.peft_config["default"].rank_pattern if kind == "AdaLoRA" else frozen,
        [p.tolist() for p in model.parameters() if p.requires_grad],
    )


def all_runs(rank: int, cases: list[Any]) -> dict[Any, Run]:
    return {case: train(rank, *case) for case in cases}


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[Any]:
    cases: list[Any] = [*PARTING, *((kind, "streaming") for kind in HEALTHY)]
    cases += [("pruning", "streaming"), ("pruning", "auto"), ("AdaLoRA", "auto")]
    cases += [(kind, "streaming", True) for kind in ("ReLoRA", "pruning")]
    return run_ranks(2, all_runs, selected(request, cases), timeout=300)


@pytest.mark.parametrize(("kind", "method"), PARTING)
@needs(lambda kind, method: (kind, method))
def test_adapters_that_would_part_end_in_one_model(ranks: Any, kind: str, method: str) -> None:
    own, theirs = (runs[kind, method] for runs in ranks)
    assert not own.has_rounds
    assert (own.frozen, own.trained) == (theirs.frozen, theirs.trained)
    assert own.log.count(REASONS[kind]) == 1
    assert own.warnings == theirs.warnings == []


@pytest.mark.parametrize("kind", ["AdaLoRA", "pruning"])
@needs(lambda kind: (kind, "auto"))
def test_under_auto_such_changes_leave_one_model(ranks: Any, kind: str) -> None:
    own, theirs = (runs[kind, "auto"] for runs in ranks)
    assert (own.frozen, own.trained) == (theirs.frozen, theirs.trained)
    assert own.warnings == theirs.warnings == []


@needs(("pruning", "streaming"))
def test_workers_whose_pruning_masks_differ_end_in_one_model(ranks: Any) -> None:
    own, theirs = (runs["pruning", "streaming"] for runs in ranks)
    assert not own.has_rounds
    assert (own.frozen, own.trained) == (theirs.frozen, theirs.trained)
    assert own.log.count("each worker learns buffers of its own") == 1
    assert own.warnings == theirs.warnings == []


@pytest.mark.parametrize("kind", ["ReLoRA", "pruning"])
@needs(lambda kind: (kind, "streaming", True))
def test_workers_that_synchronize_first_keep_their_local_steps(ranks: Any, kind: str) -> None:
    own, theirs = (runs[kind, "streaming", True] for runs in ranks)
    assert own.has_rounds
    assert own.frozen == theirs.frozen
    assert own.warnings == theirs.warnings == []


@pytest.mark.parametrize("kind", HEALTHY)
@needs(lambda kind: (kind, "streaming"))
def test_a_healthy_run_keeps_its_local_steps_without_a_warning(ranks: Any, kind: str) -> None:
    for runs in ranks:
        assert runs[kind, "streaming"].has_rounds
        assert runs[kind, "streaming"].warnings == []


def where_the_method_cannot_change(rank: int) -> None:
    model = adapted("ReLoRA")
    optimizer = ConsensusOptimizer(torch.optim.AdamW(model.parameters()), local_sgd(2), model=model)

    def merge_and_go_on() -> None:
        train_steps(model, optimizer, range(3), rank)
        after_step("ReLoRA", model, model, CHANGE)
        train_steps(model, optimizer, range(3, 9), rank)

    with pytest.raises(ValueError, match=r"as ReLoRA does.*join.*synchronize"), optimizer.join():
        merge_and_go_on()

    model = adapted("ReLoRA")
    inner = torch.optim.AdamW(model.parameters())
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring", period=2), model=model)
    with pytest.raises((RankMismatchError, PeerError), match="as ReLoRA does, and gossip cannot"):
        merge_and_go_on()


def test_a_job_that_cannot_fall_back_is_refused() -> None:
    run_ranks(2, where_the_method_cannot_change)


def merge_across_the_mean_model(rank: int) -> None:
    model = adapted("ReLoRA")
    frozen = [p for p in model.parameters() if not p.requires_grad]
    before = copy.deepcopy(frozen)
    inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.03)
    optimizer = ConsensusOptimizer(inner, local_sgd(100), model=model)
    train_steps(model, optimizer, range(5), rank)
    merge, unmerge = model.merge_adapter, model.unmerge_adapter
    for calls in (
        (optimizer.eval, merge, optimizer.train, unmerge),
        (merge, optimizer.eval, unmerge, optimizer.train),
    ):
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            for call in calls:
                call()
        torch.testing.assert_close(frozen, before)


def test_frozen_weights_survive_a_merge_that_spans_eval_or_train() -> None:
    run_ranks(2, merge_across_the_mean_model)
