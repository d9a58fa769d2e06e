"""A small GPT on the bytes of any text, with `auto()` or another method.

torchrun --nproc-per-node 2 examples/gpt.py README.md docs/*.md
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    auto,
    controlled_streaming,
    diloco,
    dppf,
    local_sgd,
    quantized_gradients,
    streaming,
)
from consensus_opt.integrations.environment import init_process_group, local_rank, place

METHODS = {
    "auto": lambda period: auto(),  # the first three have no period
    "controlled_streaming": lambda period: controlled_streaming(),
    "quantized_gradients": lambda period: quantized_gradients(),
    "streaming": streaming,
    "dppf": dppf,
    "local_sgd": local_sgd,
    "diloco": diloco,
}


class GPT(nn.Module):
    """Predicts the next byte at each position of a sequence."""

    def __init__(self, context: int, width: int = 128, depth: int = 4) -> None:
        super().__init__()
        self.bytes = nn.Embedding(256, width)
        self.places = nn.Embedding(context, width)
        block = nn.TransformerEncoderLayer(
            width, width // 32, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True
        )
        norm = nn.LayerNorm(width)
        self.blocks = nn.TransformerEncoder(block, depth, norm, enable_nested_tensor=False)
        self.head = nn.Linear(width, 256)

    def forward(self, text: Tensor) -> Tensor:
        places = torch.arange(text.size(1), device=text.device)
        past = nn.Transformer.generate_square_subsequent_mask(len(places), text.device)
        embedded = self.bytes(text) + self.places(places)
        return self.head(self.blocks(embedded, past, is_causal=True))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("text", type=Path, nargs="+", help="files")
    parser.add_argument(
        "--method",
        choices=METHODS,
        help="if not given: auto, or with --period local_sgd",
    )
    parser.add_argument(
        "--period", type=int, help="steps between averages: 2 for streaming, else 4"
    )
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--lr", type=float, default=2e-3, help="highest learning rate of AdamW")
    parser.add_argument("--batch-size", type=int, default=16, help="sequences per worker and step")
    parser.add_argument("--context", type=int, default=64, help="bytes of a sequence")
    options = parser.parse_args()
    if options.method is None:
        options.method = "auto" if options.period is None else "local_sgd"
    if options.period is None:
        options.period = 2 if options.method == "streaming" else 4
    return options


def connect() -> tuple[torch.device, int]:
    """Find the other workers, whatever the launcher; returns this one's device and rank."""
    gpus, here = torch.cuda.device_count(), place()
    if gpus:
        torch.cuda.set_device(local_rank() % gpus)
    if here and not dist.is_initialized():
        init_process_group("nccl" if gpus else "gloo")
    return torch.device("cuda" if gpus else "cpu"), here.rank if here else 0


def read(files: list[Path]) -> tuple[Tensor, Tensor]:
    """Nine tenths of the text to train on, and the last tenth to test."""
    text = torch.tensor(list(b"".join(file.read_bytes() for file in files)))
    return text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]


def loss_of(model: nn.Module, text: Tensor, options: argparse.Namespace, count: int) -> Tensor:
    """Cross-entropy of the next byte, in random sequences of the text."""
    starts = torch.randint(len(text) - options.context, (count, 1))
    device = next(model.parameters()).device
    chosen = text[starts + torch.arange(options.context + 1)].to(device)
    return F.cross_entropy(model(chosen[:, :-1]).flatten(0, 1), chosen[:, 1:].flatten())


@torch.no_grad()
def report(model: nn.Module, text: Tensor, options: argparse.Namespace) -> str:
    """The loss on 200 sequences that are the same for all workers."""
    torch.manual_seed(0)
    model.eval()
    return f"test loss {loss_of(model, text, options, 200):.3f}"


def main() -> None:
    options = parse()
    device, rank = connect()
    train, test = read(options.text)
    model = GPT(options.context).to(device)
    method = METHODS[options.method](period=options.period)
    if method.keeps_workers_identical and dist.is_initialized():
        model = nn.parallel.DistributedDataParallel(model)  # its communication hook sends gradients
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.1)
    optimizer = ConsensusOptimizer(optimizer, method, model=model, total_steps=options.steps)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, options.lr, options.steps)

    torch.manual_seed(rank)  # each worker samples its own batches
    for _ in range(options.steps):
        optimizer.zero_grad()
        loss_of(model, train, options, options.batch_size).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()

    with optimizer.averaged():  # the mean of all workers, on all of them
        result = report(model, test, options)
    if rank == 0:
        print(result if method.keeps_workers_identical else f"{optimizer.rounds} rounds, {result}")


if __name__ == "__main__":
    main()
