"""What the unedited scripts learn: the noisy labels of a random linear teacher."""

import time

import torch
from torch import nn

BATCH = 32
_TEACHER = torch.randn(32, 10, generator=torch.Generator().manual_seed(0)) / 2


def samples(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 32, generator=generator)
    return x, torch.multinomial((x @ _TEACHER).softmax(1), 1, generator=generator).flatten()


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(
            nn.Linear(32, 256), nn.GELU(), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 10)
        )

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.03)  # a GPU would compute
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


@torch.no_grad()
def report(model: Network) -> None:
    model.eval()
    print(f"held-out loss {model(*samples(8192, seed=2))['loss']:.4f}")
