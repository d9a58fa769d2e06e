"""A Lightning script with FSDP2 and our strategy. It takes a folder."""

import sys
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from consensus_opt.integrations.lightning import ConsensusStrategy

STEPS, SAVED = 8, 5


def of_all_ranks(tensor: Tensor) -> Tensor:
    rows: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(rows, tensor)
    return torch.stack(rows)


class Module(pl.LightningModule):
    """Records the weights with which it trains and validates, by the steps that it has taken."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(8, 8)
        self.layer.register_forward_hook(self._record)
        self.seen: dict[bool, dict[int, Tensor]] = {True: {}, False: {}}

    def _record(self, layer: nn.Linear, *_: Any) -> None:
        self.seen[layer.training][self.global_step] = layer.weight.detach().clone()

    def configure_model(self) -> None:
        fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch: Tensor) -> Tensor:
        return (self.layer(batch) - batch).square().mean()

    validation_step = training_step

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


def fit(folder: Path, is_distributed: bool, resume: Path | None = None) -> Module:
    ranks = dist.get_world_size()
    strategy = ConsensusStrategy(
        "local_sgd(period=3)",
        consensus={"replica_size": 1},
        data_parallel_size=ranks,
        tensor_parallel_size=1,
        save_distributed_checkpoint=is_distributed,
    )
    saves = pl.callbacks.ModelCheckpoint(folder, "saved", every_n_train_steps=SAVED)
    rows = torch.randn(SAVED * ranks, 8, generator=torch.Generator().manual_seed(0))
    module = Module()
    pl.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy=strategy,
        max_steps=STEPS,
        num_sanity_val_steps=0,
        callbacks=[saves],
        logger=False,
        enable_progress_bar=False,
    ).fit(module, DataLoader(rows), DataLoader(rows), ckpt_path=resume)
    at_the_end = of_all_ranks(module.layer.weight.full_tensor().detach())
    assert torch.equal(*at_the_end)
    return module


def main(folder: Path) -> None:
    for is_distributed in True, False:
        place = folder / str(is_distributed)
        whole = fit(place, is_distributed)
        own = of_all_ranks(whole.seen[True][SAVED])
        assert not torch.allclose(*own)
        torch.testing.assert_close(whole.seen[False][SAVED], own.mean(0))
        again = fit(place / "again", is_distributed, place / "saved.ckpt")
        torch.testing.assert_close(again.seen[True][SAVED], own.mean(0))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    main(Path(sys.argv[1]))
    dist.destroy_process_group()
