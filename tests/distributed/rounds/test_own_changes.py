"""What workers derive from their own weights or gradients: the advice of the guides works."""

from __future__ import annotations

import copy
import re
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from consensus_opt import ConsensusOptimizer, controlled_streaming, local_sgd
from tests.support.harness import run_ranks
from tests.support.problems import loss_of, mlp
from tests.support.problems import train as train_steps
from tests.support.shared_jobs import needs, selected

STEPS, CHANGE = 35, 20
GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "huggingface.md"
CHANGES = ("AdaLoRA", "ReLoRA", "pruning")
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


def train(rank: int, kind: str, follows_advice: bool) -> tuple[list[str], Any]:
    """Return the warnings, and what no round averages."""
    model = adapted(kind)
    teacher = copy.deepcopy(model).requires_grad_(False) if kind == "teacher" else nn.Identity()
    both = nn.ModuleList([model, teacher])
    # With ReLoRA the frozen weights are in the optimizer, and else outside of it.
    inner = torch.optim.AdamW(
        [p for p in model.parameters() if p.requires_grad or kind == "ReLoRA"], 0.03
    )
    optimizer = ConsensusOptimizer(inner, controlled_streaming(), model=both)
    if follows_advice and kind == "AdaLoRA":
        (lines,) = re.findall(r"\+from torch.nn.utils .*?(?=```)", GUIDE.read_text(), re.S)
        exec(re.sub(r"(?m)^\+", "", lines), {"model": model, "optimizer": optimizer})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(STEPS):
            optimizer.zero_grad()
            with torch.autocast("cpu", enabled="bf16" in kind):
                loss_of(model, rank, step).backward()
            optimizer.step()
            if follows_advice and kind != "AdaLoRA" and step == CHANGE:
                optimizer.synchronize()
            after_step(kind, model, teacher, step)
    frozen = [t.tolist() for t in (*model.parameters(), *model.buffers()) if not t.requires_grad]
    kept = model.peft_config["default"].rank_pattern if kind == "AdaLoRA" else frozen
    return [str(each.message) for each in caught], kept


def all_runs(rank: int, cases: list[Any]) -> dict[tuple[str, bool], tuple[list[str], Any]]:
    return {case: train(rank, *case) for case in cases}


@pytest.fixture(scope="module")
def ranks(request: pytest.FixtureRequest) -> list[Any]:
    cases = [(kind, False) for kind in (*CHANGES, *HEALTHY)] + [(kind, True) for kind in CHANGES]
    cases = selected(request, cases)
    return run_ranks(2, all_runs, cases, timeout=300)


@pytest.mark.parametrize("kind", CHANGES)
@needs(lambda kind: (kind, False))
def test_without_the_advice_workers_change_the_model_differently(ranks: Any, kind: str) -> None:
    own, theirs = (runs[kind, False][1] for runs in ranks)
    assert own != theirs


@needs(("pruning", False))
def test_workers_whose_pruning_masks_differ_are_told_once(ranks: Any) -> None:
    (text,), (other,) = (runs["pruning", False][0] for runs in ranks)
    assert text == other
    assert text.startswith("1 buffers of the model change in training: 0.0.weight_mask.")


@pytest.mark.parametrize("kind", CHANGES)
@needs(lambda kind: (kind, True))
def test_with_the_advice_all_workers_make_the_same_change_as_under_ddp(
    ranks: Any, kind: str
) -> None:
    (texts, own), (others, theirs) = (runs[kind, True] for runs in ranks)
    assert own == theirs
    assert texts == others == []


@pytest.mark.parametrize("kind", HEALTHY)
@needs(lambda kind: (kind, False))
def test_a_healthy_run_is_not_warned(ranks: Any, kind: str) -> None:
    assert [runs[kind, False][0] for runs in ranks] == [[], []]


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
