"""The smallest script under DeepSpeed; the method is a block in `ds.json`.

$ deepspeed --num_accelerators 2 train_deepspeed.py
"""

import deepspeed
import torch

import consensus_opt  # noqa: F401 (DeepSpeed now reads the block)

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config="ds.json")
for x in torch.randn(100, 32, 64, device=engine.device):
    engine.backward((engine(x) - x).square().mean())
    engine.step()
if engine.global_rank == 0:
    torch.save(model.state_dict(), "model.pt")
