"""The gradients in which streaming finds clipping and rare rows, and those in which it does not."""

from collections.abc import Callable
from functools import partial

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from consensus_opt.rounds.monitoring.clipping import Clipping
from consensus_opt.rounds.monitoring.rare_rows import RareRows
from consensus_opt.transports import SoloTransport

type Edit = Callable[[list[Tensor]], object]


def finds_clipping(edit: Edit, dtype: torch.dtype = torch.float32) -> bool:
    torch.manual_seed(0)
    parameters = [torch.zeros(size, dtype=dtype) for size in (300, 20, 500)]
    clipping = Clipping()
    for _ in range(200):
        for each in parameters:
            each.grad = torch.randn_like(each) * (1 + torch.rand(()) / 4)
        edit(parameters)
        clipping.note_gradients([p.grad for p in parameters if p.grad is not None])
        clipping.add_sample(SoloTransport())
        if clipping.is_found:
            return True
    return False


CLIPS: dict[str, Edit] = {
    "norm": partial(clip_grad_norm_, max_norm=0.3),
    "about every second step": partial(clip_grad_norm_, max_norm=32.0),
    "largest value": partial(clip_grad_norm_, max_norm=0.3, norm_type="inf"),
    "value": partial(clip_grad_value_, clip_value=1.0),
    "each tensor": lambda parameters: [clip_grad_norm_(each, 10.0) for each in parameters],
}
OTHERS: dict[str, Edit] = {
    "nothing": lambda _: None,
    "a limit that is not reached": partial(clip_grad_norm_, max_norm=50.0),
    "constant": lambda parameters: [setattr(p, "grad", torch.ones_like(p)) for p in parameters],
    "zero": lambda parameters: [setattr(p, "grad", torch.zeros_like(p)) for p in parameters],
}


@pytest.mark.parametrize("name", CLIPS | OTHERS)
def test_clipping_is_found_however_it_is_written(name: str) -> None:
    assert finds_clipping((CLIPS | OTHERS)[name]) == (name in CLIPS)


def test_the_rounding_of_bf16_neither_hides_clipping_nor_looks_like_it() -> None:
    assert finds_clipping(CLIPS["norm"], torch.bfloat16)
    assert not finds_clipping(OTHERS["nothing"], torch.bfloat16)


def finds_rare_rows(draw: Callable[[], Tensor], others: int = 100, sparse: bool = False) -> bool:
    torch.manual_seed(0)
    table, rest = nn.Embedding(10_000, 4, sparse=sparse), nn.Parameter(torch.ones(others))
    rows = RareRows()
    for turn in 0, 1:
        table.zero_grad()
        looked_up = table(draw())
        ((looked_up * torch.randn_like(looked_up)).sum() + rest.sum()).backward()
        rows.note_gradients(turn, [table.weight, rest])
    return rows.are_found()


def test_rows_are_rare_if_they_change_from_step_to_step_in_a_large_part_of_the_model() -> None:
    ids = partial(torch.randint, 10_000, (64,))
    assert finds_rare_rows(ids)
    assert finds_rare_rows(ids, sparse=True)
    assert not finds_rare_rows(ids, others=400_000)


def test_positions_and_the_tokens_of_a_text_are_not_rare() -> None:
    assert not finds_rare_rows(partial(torch.arange, 128))
    assert not finds_rare_rows(
        partial(torch.multinomial, 1 / torch.arange(1.0, 10_001), 4096, True)
    )
