"""``quantized_gradients()`` under any launcher, against its plain reference."""

import copy
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import nn

from consensus_opt.backends.base import BackendTransport
from consensus_opt.gradient_sync import exchange, layout
from consensus_opt.gradient_sync.reference import Reference
from tests.support.differences import catching_differences
from tests.support.problems import embedding, flat, loss_of, same

Wrap = Callable[[nn.Module, torch.optim.Optimizer], tuple[nn.Module, Any]]
"""Returns the model to call, and the wrapped optimizer."""


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 90), nn.Tanh(), nn.Linear(90, 40), nn.Linear(40, 3))


def start(wrap: Wrap) -> tuple[nn.Module, nn.Module, Any]:
    model = network()
    return model, *wrap(model, torch.optim.AdamW(model.parameters(), lr=0.01))


def step(called: nn.Module, optimizer: Any, rank: int, number: int) -> None:
    optimizer.zero_grad()
    loss_of(called, rank, number).backward()
    optimizer.step()


def counts_negotiations_as_waiting(wrap: Wrap, rank: int) -> None:
    """Otherwise `auto()` takes them for computation, and the link for faster than it is.

    The exchange gets a clock that only the ranks' gathers advance, each by a second.
    """
    _, called, optimizer = start(wrap)
    for number in range(6):
        step(called, optimizer, rank, number)
    records: list[Any] = []
    gathers = []

    def gather(transport: Any, values: Any, real: Any = BackendTransport.gather) -> Any:
        gathers.append(values)
        return real(transport, values)

    optimizer._worker.monitor.sinks = [records.append]
    clock = SimpleNamespace(perf_counter=lambda: len(gathers), monotonic=time.monotonic)
    with (
        mock.patch.object(BackendTransport, "gather", gather),
        mock.patch.object(exchange, "time", clock),
    ):
        step(called, optimizer, rank, 6)
    assert gathers
    assert round(records[0].wait_seconds) == len(gathers)


def follows_the_reference(wrap: Wrap, rank: int, nodes: int, ranks: int, bits: int = 4) -> Any:
    """Each rank has the reference's gradients when ``backward()`` returns; ``ranks`` is 1 or 2."""
    model, called, optimizer = start(wrap)
    references = [Reference.of(p, nodes, bits) for p in model.parameters()]
    for number in range(4):
        alone = network()
        alone.load_state_dict(model.state_dict())
        losses = (loss_of(alone, each, number) for each in range(nodes * ranks))
        own = [torch.autograd.grad(loss, list(alone.parameters())) for loss in losses]
        optimizer.zero_grad()
        loss_of(called, rank, number).backward()
        for p, reference, *of_ranks in zip(model.parameters(), references, *own, strict=True):
            of_nodes = torch.stack(of_ranks).unflatten(0, (nodes, ranks)).mean(1)
            assert torch.equal(p.grad, reference.mean(of_nodes.unbind()))
        optimizer.step()
    return optimizer


def cutting_as_in_0_5_0() -> Any:
    """Return a context in which each gradient is cut into equal contiguous runs."""
    return mock.patch.object(layout, "grid_for", return_value=None)


def resumes_bitwise(wrap: Wrap, rank: int) -> None:
    """Resume from a state with the residuals of release 0.5.0, and from that run's state again."""

    def train(numbers: range, saved: Any = None) -> list[Any]:
        model, called, optimizer = start(wrap)
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        states = []
        for number in numbers:
            step(called, optimizer, rank, number)
            states.append(copy.deepcopy((model.state_dict(), optimizer.state_dict())))
        return states

    with cutting_as_in_0_5_0():
        unbroken = train(range(8))
    resumed = train(range(3, 5), unbroken[2])
    resumed = train(range(5, 8), resumed[-1])
    assert same(resumed[-1][0], unbroken[-1][0])


def keeps_habits(wrap: Wrap, rank: int, gather: Callable[[Any], list[Any]]) -> None:
    """What scripts do around the backward pass, without DDP; ``gather`` is over all ranks."""

    def assert_identical(model: nn.Module) -> None:
        assert all(same(flat(model), each) for each in gather(flat(model)))

    sparse = embedding()
    _, optimizer = wrap(sparse, torch.optim.SparseAdam(sparse.parameters()))
    for number in range(3):
        step(sparse, optimizer, rank, number)
    assert sparse[0].weight.grad.is_sparse
    assert not same(flat(sparse), flat(embedding()))
    assert_identical(sparse)

    model, plain = network(), network()
    model[0].unused, plain[0].unused = (nn.Parameter(torch.ones(70)) for _ in range(2))
    step(plain, earlier := torch.optim.AdamW(plain.parameters()), 0, 0)
    _, optimizer = wrap(model, torch.optim.AdamW(model.parameters()))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        optimizer.load_state_dict(earlier.state_dict())
        step(model, optimizer, rank, 0)
    once = optimizer.bytes_sent
    optimizer.backward_passes_per_step = 2
    model[2].weight.register_hook(lambda gradient: gradient.tril())
    scaler = torch.amp.GradScaler("cpu", 1024.0)
    for number in range(1, 4):
        before = flat(model)
        optimizer.zero_grad()
        for factor in torch.inf if (number, rank) == (2, 1) else 1.0, 1.0:
            scaler.scale(factor * loss_of(model, rank, number)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
        assert same(flat(model), before) == (number == 2)
    assert optimizer.bytes_sent == 4 * once
    assert model[0].unused.grad is None
    assert not model[2].weight.grad.triu(1).any()
    assert flat(model).isfinite().all()
    assert_identical(model)

    optimizer.backward_passes_per_step = 1
    model.append(head := nn.Linear(3, 3))
    nn.init.constant_(head.bias, rank)
    optimizer.add_param_group({"params": head.parameters()})
    assert not head.bias.any()
    step(model, optimizer, rank, 4)
    assert head.bias.all()
    assert_identical(model)


def flip_a_bit(tensor: torch.Tensor) -> None:
    """Change the lowest bit of the first value, and leave the version counter as it is."""
    tensor.data.view(-1).view(torch.uint8)[0] ^= 1


@contextmanager
def warning_of(rank: int, *parts: str) -> Iterator[None]:
    """Expect one warning that the workers differ, from rank 0 and with all of these parts."""
    with catching_differences() as caught:
        yield
    assert len(caught) == (rank == 0), caught
    assert all(part in text for text in caught for part in parts), caught


def finds_a_load_on_one_rank(wrap: Wrap, rank: int, found_in: int = 8) -> None:
    """Rank 3, a worker by itself, loads a layer before step 7. No check is due until step 16."""
    model, called, optimizer = start(wrap)
    with warning_of(rank, f"step {found_in} found that worker 3 differs", "first is '2.weight'"):
        for number in range(found_in + 1):
            if (number, rank) == (6, 3):
                model[2].load_state_dict(network()[2].state_dict())
            step(called, optimizer, rank, number)
