"""A script in the manner of Horovod's elastic example, which knows nothing of this package."""

import sys
import time

import horovod.torch as hvd
import torch
from torch.utils.data import DataLoader, TensorDataset

from tests.spot.task import BATCH, Network, report, samples

EPOCHS = int(sys.argv[1])
SIZE = 40 * BATCH

hvd.init()
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
sampler = hvd.elastic.ElasticSampler(range(SIZE))


@hvd.elastic.run
def train(state):
    print(f"rank {hvd.rank()} of {hvd.size()} begins in epoch {state.epoch}")
    while state.epoch < EPOCHS:
        data = TensorDataset(*samples(SIZE, seed=3 + state.epoch))
        optimizer.param_groups[0]["lr"] = 0.003 * (1 - state.epoch / EPOCHS)
        model.train()
        loss = torch.zeros(())
        for index, batch in enumerate(DataLoader(data, BATCH, sampler=sampler)):
            optimizer.zero_grad()
            loss = model(*batch)["loss"]
            loss.backward()
            optimizer.step()
            time.sleep(0.3 if hvd.size() == 1 else 0)  # or it would end before a new worker starts
            sampler.record_batch(index, BATCH)
            state.commit()
        loss = hvd.allreduce(loss.detach(), name="loss")
        if hvd.local_rank() == 0:
            torch.save(model.state_dict(), f"epoch-{state.epoch}.pt")
        print(f"rank {hvd.rank()} of {hvd.size()} ends epoch {state.epoch} at {loss:.3f}")
        state.epoch += 1
        sampler.set_epoch(state.epoch)
        state.commit()


train(hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0))
report(model)
