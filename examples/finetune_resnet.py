"""Fine-tune a pretrained ResNet-50 of timm on image folders, under Horovod or MPI.

    horovodrun -np 2 python examples/finetune_resnet.py /tmp/images --engine horovod
    mpirun -n 2 python examples/finetune_resnet.py /tmp/images --engine mpi

The same command resumes. OUT/model.pt is a state dict for timm. For comparison,
--baseline averages gradients in each step with Horovod or MPI alone, and saves no checkpoints.
"""

import argparse
import sys
from pathlib import Path

import timm
import torch
import torch.nn.functional as F
from small_images import read
from torch.utils.data import DataLoader, DistributedSampler

from consensus_opt import ConsensusOptimizer, auto, checkpoint

parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
parser.add_argument("data", type=Path, help="folder with train/CLASS/")
parser.add_argument("--engine", choices=["horovod", "mpi"], required=True)
parser.add_argument("--model", default="resnet50.a1_in1k", help="a name of timm")
parser.add_argument("--out", type=Path, default="runs/resnet", help="checkpoints and the model")
parser.add_argument("--size", type=int, default=224, help="side of the images")
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--stop-after", type=int, help="end this job after so many epochs")
parser.add_argument("--baseline", action="store_true", help="average gradients instead")
options = parser.parse_args()

if options.engine == "horovod":
    import horovod.torch as hvd

    hvd.init()
    rank, workers = hvd.rank(), hvd.size()
else:
    from mpi4py.MPI import COMM_WORLD

    rank, workers = COMM_WORLD.rank, COMM_WORLD.size
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(rank % torch.cuda.device_count())

train = read(options.data / "train", options.size)
loader = DataLoader(train, 16, sampler=DistributedSampler(train, workers, rank), drop_last=True)
torch.manual_seed(0)
classes = int(train.tensors[1].max()) + 1
model = timm.create_model(options.model, pretrained=True, num_classes=classes).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=True)
if not options.baseline:  # it finds Horovod or MPI by itself
    optimizer = ConsensusOptimizer(optimizer, auto(), model=model)
elif options.engine == "horovod":
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
else:
    for parameter in model.parameters():
        parameter.register_hook(lambda grad: COMM_WORLD.allreduce(grad.cpu()).to(device) / workers)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))

if not options.baseline and checkpoint.latest(options.out) is not None:
    scheduler.load_state_dict(checkpoint.load(options.out, model, optimizer))
if rank == 0:
    print(f"starting at step {scheduler.last_epoch}")

for epoch in range(scheduler.last_epoch // len(loader), options.epochs):
    loader.sampler.set_epoch(epoch)
    for images, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(images.to(device)), labels.to(device)).backward()
        optimizer.step()
        scheduler.step()
    if not options.baseline:
        checkpoint.save(options.out, model, optimizer, scheduler.state_dict())
    if epoch + 1 == options.stop_after:
        sys.exit()

if not options.baseline:
    checkpoint.save_mean(options.out / "model.pt", model, optimizer)
elif rank == 0:
    options.out.mkdir(parents=True, exist_ok=True)
    torch.save(model.state_dict(), options.out / "model.pt")
