"""The GPT of `gpt.py` under Horovod: the import of `hvd` changes, and `method=` is new.

horovodrun -np 2 python examples/gpt_horovod.py README.md docs/*.md
"""

import torch
from gpt import GPT, METHODS, loss_of, parse, read, report

import consensus_opt.integrations.horovod as hvd  # in place of: import horovod.torch as hvd

options = parse()
hvd.init()
train, test = read(options.text)
model = GPT(options.context)
method = METHODS[options.method](period=options.period)
optimizer = torch.optim.AdamW(model.parameters(), options.lr, weight_decay=0.1)
optimizer = hvd.DistributedOptimizer(
    optimizer,
    named_parameters=model.named_parameters(),
    method=method,
    model=model,
    total_steps=options.steps,
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)

torch.manual_seed(hvd.rank())  # each worker draws its own batches
for _ in range(options.steps):
    optimizer.zero_grad()
    loss_of(model, train, options, options.batch_size).backward()
    optimizer.step()

with optimizer.averaged():  # the mean of all workers, on all of them
    result = report(model, test, options)
if hvd.rank() == 0:
    print(result if method.keeps_workers_identical else f"{optimizer.rounds} rounds, {result}")
hvd.barrier()
hvd.shutdown()
