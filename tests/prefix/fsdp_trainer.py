"""A Trainer script with FSDP2. It takes a folder, and "ours" to import our Trainer."""

import sys
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import DistributedType, PartialState
from accelerate.state import AcceleratorState
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments


def allow_fsdp_on_cpus() -> None:
    """Accelerate ignores its FSDP plugin on CPUs, and has no setting against that."""
    original = AcceleratorState.__init__

    def construct(state: Any, *args: Any, fsdp_plugin: Any = None, **kwargs: Any) -> None:
        original(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.distributed_type = DistributedType.FSDP
            state.fsdp_plugin = fsdp_plugin
            PartialState().distributed_type = DistributedType.FSDP

    AcceleratorState.__init__ = construct


def llama() -> LlamaForCausalLM:
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 32, "intermediate_size": 64}
    return LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, num_attention_heads=2, **sizes))


def train(kind: Any, model: Any, folder: Path, resume: str | None = None, **options: Any) -> None:
    tokens = torch.randint(32, (64, 8), generator=torch.Generator().manual_seed(0))
    arguments = TrainingArguments(
        str(folder),
        use_cpu=True,
        max_steps=5,
        save_steps=3,
        gradient_accumulation_steps=2,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    data = [{"input_ids": row, "labels": row} for row in tokens]
    kind(model, arguments, train_dataset=data).train(resume)
    weights = torch.cat([p.full_tensor().detach().flatten() for p in model.parameters()])
    rows: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(rows, weights)
    assert all(torch.equal(row, weights) for row in rows)


def unedited(folder: Path) -> None:
    llama().save_pretrained(folder / "model")
    dist.barrier()
    sharding = {"fsdp_size": dist.get_world_size()}
    model = LlamaForCausalLM.from_pretrained(folder / "model", distributed_config=sharding)
    train(Trainer, model, folder, save_strategy="no")
    allow_fsdp_on_cpus()
    for form in "FULL_STATE_DICT", "SHARDED_STATE_DICT":
        train_and_resume(Trainer, folder / form, form)


def ours(folder: Path) -> None:
    from consensus_opt.integrations.huggingface import ConsensusTrainer

    allow_fsdp_on_cpus()
    kind = partial(ConsensusTrainer, method="dppf(period=2)", consensus={"replica_size": 1})
    train_and_resume(kind, folder, "SHARDED_STATE_DICT")


def train_and_resume(kind: Any, folder: Path, form: str) -> None:
    for resume in None, str(folder / "checkpoint-3"):
        train(kind, llama(), folder, resume, fsdp=True, fsdp_config={"state_dict_type": form})


if __name__ == "__main__":
    dist.init_process_group("gloo")
    (ours if "ours" in sys.argv else unedited)(Path(sys.argv[1]))
    dist.destroy_process_group()
