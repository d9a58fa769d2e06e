"""One rank of the training in `text.py`, with the flags and the output of `examples/imagenet.py`.

It needs `examples` on PYTHONPATH. Like that script, it validates and saves after each epoch,
but it neither stops early nor resumes.
"""

import argparse
import time
from functools import partial
from itertools import islice

import imagenet
import torch
from imagenet_jobs import Job

from benchmarks.common import contenders, tasks
from benchmarks.real_size import text
from consensus_opt import checkpoint


def parse() -> argparse.Namespace:
    parser = imagenet.command_line()
    parser.add_argument("--buckets", type=int, default=contenders.BUCKETS, help="of DDP")
    parser.add_argument("--val", type=int, required=True, help="sequences after each epoch")
    parser.add_argument("--test", type=int, required=True, help="sequences at the end")
    parser.set_defaults(lr=text.LR)
    return imagenet.parse(parser)


@torch.no_grad()
def validate(job: Job, count: int) -> str:
    """Return the accuracy and the loss on so many held-out sequences, which the ranks share."""
    inputs, targets = (each[job.rank :: job.size] for each in text.held_out(count))
    logits = torch.cat([job.model(each) for each in inputs.split(text.BATCH)])
    own = torch.stack([(logits.argmax(-1) == targets).float().mean(), tasks.loss(logits, targets)])
    accuracy, loss = job.sum(own * len(inputs) / count).tolist()
    return f"{accuracy:.2%} (loss {loss:.4f})"


def evaluate(job: Job, counts: dict[str, int], found: list[str]) -> None:
    """Export the mean model, and append its result for each of `counts` to `found`."""
    for title, count in counts.items():
        result = validate(job, count)
        found.append(f"{title} {result}")
    if job.rank == 0:
        checkpoint.write(job.folder / "model.pt", job.model.state_dict())


def main() -> None:
    options = parse()
    torch.set_flush_denormal(True)  # the moments of rare characters decay to slow, tiny numbers
    job = imagenet.connect(options, imagenet.choose(options))
    steps = options.epochs * options.iterations
    torch.manual_seed(options.seed)
    model = text.model()
    optimizer = text.optimizer(model.parameters(), lr=options.lr)
    job.clip = text.CLIP
    job.bucket_cap_mb = contenders.size_in_bytes(model) / 2**20 / options.buckets
    job.prepare(model, optimizer, options.method, steps)

    batches = enumerate(text.batches(options.seed, steps))
    own = slice(job.rank * options.batch_size, (job.rank + 1) * options.batch_size)
    for epoch in range(1, options.epochs + 1):
        started = time.perf_counter()
        forward = 0.0
        for step, (inputs, targets) in islice(batches, options.iterations):
            job.optimizer.param_groups[0]["lr"] = options.lr * text.lr_factor(step, steps)
            before = time.thread_time()
            loss = job.loss(inputs[own], targets[own], tasks.loss)
            forward += time.thread_time() - before
            job.step(loss)
        found = [f"epoch {epoch}: loss {loss.item():.3f}"]
        trained = time.perf_counter()
        counts = {"model": options.val}
        if epoch == options.epochs:
            counts["test"] = options.test
        job.evaluate_and_save(partial(evaluate, job, counts, found), {"epoch": epoch})
        if job.rank == 0:
            print(", ".join([*found, imagenet.times(started, trained, forward)]), flush=True)
    job.sum(torch.zeros(1))  # no rank leaves while another one saves


if __name__ == "__main__":
    main()
