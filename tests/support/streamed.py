"""``streaming()`` with AdamW under any engine, against an oracle that need not know its parts.

Rounds keep the mean of the workers, and AdamW's update is linear in the weights. So with the same
gradients, that mean is the mean of optimizers that never meet.
"""

import copy
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, controlled_streaming, streaming
from consensus_opt.backends.failure_detection import LivenessCheck

RATES = [0.0, 0.02, 0.04, 0.035, 0.03, 0.025, 0.02, 0.015, 0.01, 0.005]
"""Two steps of warm-up, and a linear decay."""
ADAM = {"lr": max(RATES), "betas": (0.9, 0.8), "weight_decay": 0.5}


def assert_streamed(end: Tensor, start: Tensor, gradients: Sequence[Tensor]) -> None:
    """``end`` and the gradients of each step have a row for each worker."""
    alone, n = start.expand_as(end).clone(), len(end)
    optimizer = torch.optim.AdamW([alone], betas=(0.9, 0.8 ** (1 / n)), weight_decay=0.5 / n**0.5)
    for step, rows in enumerate(gradients):
        alone.grad = rows
        optimizer.param_groups[0]["lr"] = min(RATES[step] * n**0.5, max(RATES[: step + 1]))
        optimizer.step()
    torch.testing.assert_close(end.mean(0), alone.mean(0), rtol=0, atol=2e-4)  # sent in fp16
    assert 0 < end.std(0).norm() < 0.8 * alone.std(0).norm()


def adamw(parameters: Iterable[Tensor]) -> tuple[Any, Any]:
    optimizer = torch.optim.AdamW(parameters, **ADAM)
    factors = [*(rate / max(RATES) for rate in RATES), 0.0]
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: factors[step])


def linear() -> nn.Linear:
    """The gradient of its output is its input."""
    model = nn.Linear(32, 1, bias=False)
    nn.init.ones_(model.weight)
    return model


def gradient(worker: int, step: int) -> Tensor:
    """Whole numbers, which bf16 holds exactly."""
    generator = torch.Generator().manual_seed(100 * worker + step)
    return torch.randint(-4, 5, (1, 32), generator=generator).float()


def assert_linear(workers: Sequence[Sequence[Tensor]]) -> None:
    """Each worker's weights of ``linear()`` after a whole run, and after a resumed one."""
    whole, resumed = map(torch.stack, zip(*workers, strict=True))
    assert torch.equal(resumed, whole)
    steps = [[gradient(m, step) for m in range(len(workers))] for step in range(len(RATES))]
    assert_streamed(whole, torch.ones(32), list(map(torch.stack, steps)))


def whole_and_resumed(wrap: Callable[..., Any], rank: int) -> list[Tensor]:
    ends, saved = [], []
    for first in (0, 5):
        model = linear()
        inner, scheduler = adamw(model.parameters())
        parts = model, (optimizer := wrap(inner, method=streaming())), scheduler
        for part, state in zip(parts, saved, strict=False):
            part.load_state_dict(state)
        for step in range(first, len(RATES)):
            model.weight.grad = gradient(rank, step)
            optimizer.step()
            scheduler.step()
            if step == 4:
                saved = copy.deepcopy([part.state_dict() for part in parts])
        ends.append(model.weight.detach())
    return ends


def in_flight(transport: Any, before_last_step: Callable[[], object] = lambda: None) -> Any:
    """Return optimizers with a round of many buckets, and with several rounds, in flight."""
    optimizers = []
    for method in controlled_streaming(share=0.25, delay=3), streaming():
        model = nn.Linear(99, 99)
        inner = torch.optim.AdamW(model.parameters())
        optimizer = ConsensusOptimizer(inner, method, transport=transport(bucket_bytes=1024))
        model(torch.full((99,), optimizer.transport.rank - 0.5)).sum().backward()
        for _ in range(3):  # the first rounds wait for their headers
            optimizer.step()
        optimizer.transport.wait_for_round()
        optimizers.append(optimizer)
    before_last_step()
    for optimizer in optimizers:
        optimizer.step()
    return optimizers


@contextmanager
def without_liveness_check() -> Iterator[None]:
    """After the block, the threads that Python would wait for end without looking for the dead."""
    with mock.patch.object(LivenessCheck, "absent", return_value=None) as check:
        yield
        for thread in set(threading.enumerate()) - {threading.current_thread()}:
            if not thread.daemon:
                thread.join()
    check.assert_not_called()
