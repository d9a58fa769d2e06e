"""Trains a small convolutional network in one process, with the statistics of each node apart."""

import torch
from torch import Tensor, nn
from torch.nn.functional import batch_norm, cross_entropy

from benchmarks.common.data import Split
from benchmarks.common.store import Run

BATCH = 64
"""That of the whole job."""
STEPS = 780
"""One pass over CIFAR-10."""


class NodeNorm(nn.BatchNorm2d):
    """Normalizes each node's samples by themselves, and averages the nodes' running statistics."""

    def __init__(self, channels: int, nodes: int) -> None:
        super().__init__(channels)
        self.nodes = nodes

    def forward(self, x: Tensor) -> Tensor:
        if not self.training:
            return super().forward(x)
        running = self.get_buffer("running_mean"), self.get_buffer("running_var")
        mean, variance, weight, bias = (
            each.repeat(self.nodes) for each in (*running, self.weight, self.bias)
        )
        side_by_side = x.reshape(len(x) // self.nodes, -1, *x.shape[2:])
        result = batch_norm(side_by_side, mean, variance, weight, bias, training=True)
        for buffer, of_nodes in zip(running, (mean, variance), strict=True):
            buffer.copy_(of_nodes.view(self.nodes, -1).mean(0))
        return result.view_as(x)


def network(nodes: int) -> nn.Module:
    """Return three convolutions for images of 16 x 16 pixels."""
    layers: list[nn.Module] = []
    for before, after in (3, 16), (16, 32), (32, 64):
        layers += [nn.Conv2d(before, after, 3, 2, 1, bias=False), NodeNorm(after, nodes), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(256, 10))


def train(split: Split, node_batch: int, seed: int, steps: int = STEPS) -> Run:
    """Return the test loss and accuracy. A seed fixes the first weights and the batches."""
    torch.manual_seed(seed)
    model = network(BATCH // node_batch)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=5e-4)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, steps, cycle_momentum=False)
    for rows in torch.randperm(len(split.train_y)).split(BATCH)[:steps]:
        optimizer.zero_grad()
        cross_entropy(model(split.train_x[rows]), split.train_y[rows]).backward()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        scores = model.eval()(split.test_x)
    loss = cross_entropy(scores, split.test_y).item()
    accuracy = 100 * (scores.argmax(1) == split.test_y).double().mean().item()
    figures = {"loss": round(loss, 4), "accuracy": round(accuracy, 2)}
    return {"node_batch": node_batch, "seed": seed, **figures}
