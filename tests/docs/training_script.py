"""What a page takes for granted: the names that every training script has."""

from typing import Any

import torch
from torch import nn

from consensus_opt import ConsensusOptimizer, local_sgd


def names(wrapped: bool) -> dict[str, Any]:
    """Return them, in a world of one worker, with a ConsensusOptimizer or a bare optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3)
    )
    loader = [(torch.randn(16, 8, 8), torch.randint(0, 3, (16,))) for _ in range(3)]
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if wrapped:
        optimizer = ConsensusOptimizer(optimizer, local_sgd(period=2), model=model)

    def evaluate(model: nn.Module) -> float:
        model.eval()
        with torch.no_grad():
            right = [(model(x).argmax(1) == y).float().mean() for x, y in loader]
        return float(sum(right)) / len(right)

    return {
        "torch": torch,
        "model": model,
        "loader": loader,
        "x": loader[0][0],
        "y": loader[0][1],
        "loss_function": nn.CrossEntropyLoss(),
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, step_size=1),
        "epochs": 2,
        "start": 0,
        "rank": 0,
        "evaluate": evaluate,
    }
