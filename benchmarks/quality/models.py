"""Models so small that dozens of workers train them in seconds."""

from torch import Tensor, nn, randn
from torch.nn.functional import embedding

CHARACTERS, CONTEXT, WORDS = 128, 16, 16384
PIXELS, TIME_FEATURES = 3 * 8 * 8, 16
_HEAD = 16


class TinyGPT(nn.Module):
    """A causal transformer with two layers, whose matrices have no biases."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.characters = nn.Parameter(0.1 * randn(CHARACTERS, width))
        self.places = nn.Parameter(0.1 * randn(CONTEXT, width))
        self.layers = nn.Sequential(_Layer(width), _Layer(width))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, CHARACTERS))

    def forward(self, text: Tensor) -> Tensor:
        """Logits (N, CONTEXT, CHARACTERS) of the character after each one of text (N, CONTEXT)."""
        return self.head(self.layers(embedding(text, self.characters) + self.places))


class _Layer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(2))
        sizes = (1, 3), (1, 1), (1, 4), (4, 1)
        self.matrices = nn.ModuleList(nn.Linear(a * width, b * width, bias=False) for a, b in sizes)

    def forward(self, x: Tensor) -> Tensor:
        project, join, widen, narrow = self.matrices
        x = x + join(_attend(project(self.norms[0](x))))
        return x + narrow(widen(self.norms[1](x)).relu())


def _attend(projected: Tensor) -> Tensor:
    """Causal attention, written out because `vmap` would run torch's worker by worker."""
    queries, keys, values = projected.unflatten(-1, (-1, _HEAD)).transpose(1, 2).chunk(3, dim=1)
    future = projected.new_full((CONTEXT, CONTEXT), -1e9).triu(1)
    weights = (queries @ keys.mT / _HEAD**0.5 + future).softmax(-1)
    return (weights @ values).transpose(1, 2).flatten(2)


class _Adapted(nn.Module):
    def __init__(self, frozen: nn.Linear, rank: int = 8) -> None:
        super().__init__()
        down = nn.Linear(frozen.in_features, rank, bias=False)
        up = nn.Linear(rank, frozen.out_features, bias=False)
        nn.init.zeros_(up.weight)
        self.frozen, self.change = frozen, nn.Sequential(down, up)

    def forward(self, x: Tensor) -> Tensor:
        return self.frozen(x).add(self.change(x), alpha=2)


def add_lora(model: TinyGPT) -> TinyGPT:
    """Freeze a model, and give each matrix of its layers an adapter (arXiv 2106.09685)."""
    for layer in model.requires_grad_(False).layers:
        layer.matrices = nn.ModuleList(map(_Adapted, layer.matrices))
    return model


class Word2Vec(nn.Module):
    """Two tables, of which a step touches few rows."""

    def __init__(self, width: int = 16) -> None:
        super().__init__()
        self.centres = nn.Parameter(0.05 * randn(WORDS, width))
        self.neighbours = nn.Parameter(0.05 * randn(WORDS, width))

    def forward(self, words: Tensor) -> Tensor:
        """Logits (N, k) that each of k words follows the first one of words (N, 1 + k)."""
        centre, candidates = words.tensor_split([1], dim=1)
        return (embedding(centre, self.centres) * embedding(candidates, self.neighbours)).sum(-1)


def cnn() -> nn.Module:
    """Two convolutions with GroupNorm and two linear layers, for colour images of 16 x 16."""
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, stride=2, padding=1),
        nn.GroupNorm(4, 16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.GroupNorm(4, 32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
    )


def denoiser() -> nn.Module:
    """A perceptron from a noisy image and its time to the velocity."""
    return nn.Sequential(
        nn.Linear(PIXELS + TIME_FEATURES, PIXELS),
        nn.SiLU(),
        nn.Linear(PIXELS, PIXELS),
        nn.SiLU(),
        nn.Linear(PIXELS, PIXELS),
    )
