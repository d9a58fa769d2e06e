"""Local SGD in plain torch, on the batches that the ranks of ``loops.py`` recorded."""

from typing import Any

import torch
from torch import Tensor

from consensus_opt.gradient_sync.reference import Reference
from tests.support.streamed import assert_streamed
from tests.support.vit import HALF, PERIOD, STEPS

LR, MOMENTUM, ACCUMULATE = 0.05, 0.5, 2


def loss_of(weight: Tensor, x: Tensor) -> Tensor:
    return (x @ weight.T - x[:, :3]).square().mean()


def assert_local_sgd(ranks: list[Any], replica_size: int) -> None:
    """Each rank trained with its worker's weights, and evaluated the mean of all workers."""
    assert not torch.equal(ranks[0]["inputs"][0], ranks[1]["inputs"][0])
    weights = ranks[0]["weights"][0].repeat(len(ranks) // replica_size, 1, 1).requires_grad_()
    optimizer, means = torch.optim.SGD([weights], LR, MOMENTUM), []
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        for rank, seen in enumerate(ranks):
            for batch in range((step - 1) * ACCUMULATE, step * ACCUMULATE):
                own = weights[rank // replica_size]
                torch.testing.assert_close(seen["weights"][batch], own)
                (loss_of(own, seen["inputs"][batch]) / ACCUMULATE / replica_size).backward()
        optimizer.step()
        if step % PERIOD == 0:
            weights.data[:] = weights.data.mean(0)
        if step % HALF == 0:
            means.append(weights.data.mean(0))
    for seen in ranks:
        torch.testing.assert_close(seen["evaluated"][:2], means)


def assert_quantized(ranks: list[Any], replica_size: int) -> None:
    """All ranks trained with the same weights, which follow the reference's gradients."""
    weight = ranks[0]["weights"][0].clone().requires_grad_()
    optimizer = torch.optim.SGD([weight], LR, MOMENTUM)
    reference = Reference.of(weight, len(ranks) // replica_size)
    for step in range(STEPS):
        batches = range(step * ACCUMULATE, (step + 1) * ACCUMULATE)
        torch.testing.assert_close(ranks[0]["weights"][batches[0]], weight)
        losses = (sum(loss_of(weight, seen["inputs"][i]) for i in batches) for seen in ranks)
        own = torch.stack([torch.autograd.grad(loss / ACCUMULATE, weight)[0] for loss in losses])
        weight.grad = reference.mean(own.unflatten(0, (-1, replica_size)).mean(1).unbind())
        optimizer.step()
    for seen in ranks:
        torch.testing.assert_close(seen["weights"], ranks[0]["weights"], rtol=0, atol=0)
        assert torch.equal(seen["evaluated"][0], seen["weights"][HALF * ACCUMULATE])


def assert_streaming(ranks: list[Any], replica_size: int) -> None:
    """The weights before the last step follow from the gradients of the steps before."""
    weights = torch.stack([torch.stack(seen["weights"]) for seen in ranks]).requires_grad_()
    for own, seen in zip(weights, ranks, strict=True):
        sum(map(loss_of, own, seen["inputs"], strict=True)).backward()
    gradients = weights.grad.view(-1, replica_size, STEPS, ACCUMULATE, *weights.shape[2:])
    steps = gradients.mean((1, 3)).unbind(1)[:-1]
    assert_streamed(weights.data[::replica_size, -1], weights.data[0, 0], steps)


def assert_resumed(again: Any, whole: Any, atol: float = 0.0) -> None:
    """A rank went through the same weights as in the second half of the whole run."""
    rest = whole["weights"][HALF * ACCUMULATE :]
    torch.testing.assert_close(again["weights"], rest, rtol=0, atol=atol)


def assert_go_on_from_the_mean(ranks: list[dict[str, Any]]) -> None:
    """For each checkpoint a rank has the saved mean, and the weights of its passes after a load."""
    for name in ranks[0]:
        for mean, weights in (rank[name] for rank in ranks):
            assert len(weights) == (STEPS - HALF) * ACCUMULATE, name
            assert torch.equal(weights[0], mean), name
            assert all(map(torch.equal, weights, ranks[0][name][1], strict=True)), name


def results(job: dict[str, list[Any]], name: str) -> list[Any]:
    """Return what each rank saw in a check; fail with the traceback where it raised."""
    failed = [f"rank {m}: {text}" for m, (passed, text) in enumerate(job[name]) if not passed]
    assert not failed, "\n".join(failed)
    return [value for _, value in job[name]]
