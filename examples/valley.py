"""Print the Inverse Mean Valley of a model that `imagenet.py` has exported. Larger is sharper.

    torchrun --standalone --nproc-per-node 2 examples/valley.py /data/images \
        --recipe resnet50_finetune --batch-size 8 --checkpoints runs/imagenet

It takes the command line of the training. DDP's workers are identical and give no directions, so
every model gets the same probe: each rank takes a few steps on batches of its own, and the
training loss is followed from the model toward the end of these steps.
"""

from itertools import islice

import torch
from imagenet import build, choose, parse, validate
from imagenet_data import held_out, training_batches
from imagenet_jobs import Job
from torch.nn.functional import cross_entropy

from consensus_opt import ConsensusOptimizer, Recompute, local_sgd, sharpness

PROBE_STEPS = 4
PROBE_LR = 1e-3
IMAGES = 128
"""The number of training images on which the loss is computed."""
RISE = 0.1
"""The valley ends where the loss has risen by this much.

The rise is absolute, because a model that fits its images has a loss near 0.
"""


def main() -> None:
    options = parse()
    recipe = choose(options)
    job = Job(options.checkpoints, replica_size=None, clip=0.0)
    train = training_batches(recipe, options, job.rank, job.size)
    model = build(recipe, len(train.dataset.classes), options.quick).to(job.device)
    model.load_state_dict(torch.load(options.checkpoints / "model.pt", map_location=job.device))
    every = max(1, len(train.dataset) // IMAGES)  # the images are sorted by class
    batches = zip(*held_out("train", recipe, options, rank=0, ranks=every), strict=True)
    images, labels = (torch.cat(each).to(job.device) for each in batches)

    def probe() -> None:
        torch.manual_seed(job.rank)
        steps = torch.optim.SGD(model.train().parameters(), PROBE_LR)
        for x, y in islice(train, PROBE_STEPS):
            steps.zero_grad()
            cross_entropy(model(x.to(job.device)), y.to(job.device)).backward()
            steps.step()

    def loss() -> torch.Tensor:
        return cross_entropy(model.eval()(images), labels)

    fitted = validate(model, held_out("train", recipe, options, job.rank, job.size), job)
    inner = torch.optim.SGD(model.parameters())
    optimizer = ConsensusOptimizer(inner, local_sgd(1), model=model, broadcast=False)
    has_batch_norm = any(isinstance(each, torch.nn.BatchNorm2d) for each in model.modules())
    buffers = Recompute([images]) if has_batch_norm else "average"
    found = sharpness.inverse_mean_valley(optimizer, loss, rise=RISE, probe=probe, buffers=buffers)
    if job.rank == 0:
        print(f"training {fitted}, norm {found.norm:.1f}, Inverse Mean Valley {found.value:.3f}")


if __name__ == "__main__":
    main()
