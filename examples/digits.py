"""A whole training in 60 lines: images of digits, on as many workers as a launcher starts.

pip install scikit-learn    # for the images
torchrun --nproc-per-node 4 examples/digits.py
mpirun -n 4 python examples/digits.py
"""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

from consensus_opt import ConsensusOptimizer, quantized_gradients

EPOCHS, BATCH = 20, 32

if dist.is_torchelastic_launched():  # by torchrun; under mpirun, MPI carries the messages
    dist.init_process_group("gloo")

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
labels = torch.tensor(digits.target)
order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
test, train = order[:360], order[360:]

model = nn.Sequential(
    nn.Conv2d(1, 16, 3, padding=1),
    nn.ReLU(),
    nn.Conv2d(16, 32, 3, stride=2),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(32 * 3 * 3, 10),
)
if dist.is_initialized():  # under MPI, the optimizer averages the gradients without DDP
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
optimizer = ConsensusOptimizer(optimizer, quantized_gradients(), model=model)
rank, workers = optimizer.transport.rank, optimizer.transport.size

for _ in range(EPOCHS):
    mine = train[torch.randperm(len(train))][: len(train) // workers]
    for batch in mine.split(BATCH):  # all workers take the same number of steps
        optimizer.zero_grad()
        loss = F.cross_entropy(model(images[batch]), labels[batch])
        loss.backward()
        optimizer.step()

with torch.no_grad():  # all workers have the same model, as under DDP
    accuracy = (model(images[test]).argmax(1) == labels[test]).float().mean()
if rank == 0:
    print(f"{workers} workers, {optimizer.clock} steps, accuracy {accuracy:.1%}")

if dist.is_torchelastic_launched():
    dist.destroy_process_group()
