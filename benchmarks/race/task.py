"""The training of the race: a GPT learns the characters of Python's standard library."""

import math
from functools import partial

import torch
from torch import Generator, Tensor, nn

from benchmarks.common import models, tasks

SEQUENCES = 64
"""Those of one node in a step, which makes 2,048 tokens."""
STEPS = {2: 240, 4: 120}
"""The steps of DDP's training, by the number of nodes. Both trainings see as many tokens."""
CLIP = 1.0
PARAMETERS = 864_128
_HELD_OUT = 2048
_WARM_UP = 0.1

model = partial(models.GPT, tasks.CONTEXT, width=256, depth=1)
optimizer = partial(torch.optim.AdamW, betas=(0.9, 0.99), weight_decay=0.1, fused=True)


def lr_factor(step: int, steps: int) -> float:
    """Return the factor on the learning rate, which warms up and then follows half a cosine."""
    done = (step + 1) / steps
    if done < _WARM_UP:
        return done / _WARM_UP
    return 0.51 + 0.49 * math.cos(math.pi * (done - _WARM_UP) / (1 - _WARM_UP))


def batches(seed: int, steps: int, nodes: int) -> Tensor:
    """Return the sequences of each step and node. No target comes twice."""
    sequences = _shuffled(tasks.characters(held_out=False), seed, steps * nodes * SEQUENCES)
    return sequences.view(steps, nodes, SEQUENCES, -1)


def loss(network: nn.Module, sequences: Tensor) -> Tensor:
    """Return the loss of predicting each character from those before it."""
    return tasks.loss(network(sequences[:, :-1]), sequences[:, 1:])


@torch.no_grad()
def held_out_loss(network: nn.Module) -> float:
    """Return the loss on files that no node trains on."""
    network.eval()
    sequences = _shuffled(tasks.characters(held_out=True), 0, _HELD_OUT)
    return torch.stack([loss(network, part) for part in sequences.split(SEQUENCES)]).mean().item()


def _shuffled(text: Tensor, seed: int, count: int) -> Tensor:
    sequences = text.unfold(0, tasks.CONTEXT + 1, tasks.CONTEXT)
    if count > len(sequences):
        raise ValueError(
            f"{count} sequences are needed, and the text has {len(sequences)}; take fewer steps"
        )
    order = torch.randperm(len(sequences), generator=Generator().manual_seed(seed))
    return sequences[order[:count]].long()
