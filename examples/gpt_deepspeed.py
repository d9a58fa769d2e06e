"""The GPT of `gpt.py` under DeepSpeed: ZeRO shards a replica, and replicas average their gradients.

    deepspeed --num_accelerators 4 --no_local_rank examples/gpt_deepspeed.py README.md docs/*.md

The "consensus" block of `zero3.json` sets the method, and lets two ranks share each model.
This script therefore ignores --method and --period.
"""

from pathlib import Path

import torch
import torch.distributed as dist
from gpt import GPT, loss_of, parse, read, report

from consensus_opt.integrations import deepspeed  # in place of: import deepspeed

options = parse()
deepspeed.init_distributed()
train, test = read(options.text)
model = GPT(options.context)
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), options.lr, weight_decay=0.1),
    config=str(Path(__file__).with_name("zero3.json")),
)

torch.manual_seed(dist.get_rank())  # each rank samples its own batches
for _ in range(options.steps):
    engine.backward(loss_of(engine, train, options, options.batch_size))
    engine.step()

with deepspeed.consensus_of(engine).averaged():  # the replicas' mean, whatever the method is
    result = report(engine, test, options)
if dist.get_rank() == 0:
    print(result)
dist.destroy_process_group()
