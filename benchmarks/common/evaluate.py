"""What a run is judged by: the loss and the accuracy of a model."""

import copy

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import update_bn

BATCH = 500


def with_own_statistics(model: nn.Module, images: Tensor) -> nn.Module:
    """The model, or where it has BatchNorm a copy with statistics taken from some of the images.

    Averaged running statistics describe the activations of the workers, not those of their mean.
    """
    if not any(isinstance(module, _BatchNorm) for module in model.modules()):
        return model
    model = copy.deepcopy(model)
    update_bn(torch.split(images[: 4 * BATCH], BATCH), model)
    return model


@torch.no_grad()
def score(model: nn.Module, images: Tensor, labels: Tensor) -> tuple[float, int]:
    """Sum of the cross-entropies and number of images that the model labels correctly."""
    model.eval()
    loss, correct = 0.0, 0
    for x, y in zip(torch.split(images, BATCH), torch.split(labels, BATCH), strict=True):
        outputs = model(x)
        loss += F.cross_entropy(outputs, y, reduction="sum").item()
        correct += int((outputs.argmax(1) == y).sum())
    return loss, correct


def accuracy(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """The fraction of the images that the model labels correctly."""
    return score(model, images, labels)[1] / len(images)
