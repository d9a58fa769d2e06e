"""Fine-tune a language model of Hugging Face on a text, with Accelerate.

    accelerate launch --num-processes 2 examples/finetune.py gpt2 README.md --out runs/finetuned

The model is a name on the hub or a folder. What differs from a script for Accelerate: the
Accelerator is that of consensus_opt and has a method.
"""

import argparse
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

from consensus_opt import auto
from consensus_opt.integrations.accelerate import Accelerator

parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
parser.add_argument("model", help="name or folder of the model and its tokenizer")
parser.add_argument("text", type=Path, help="file to train on")
parser.add_argument("--out", default="runs/finetuned", help="folder of the fine-tuned model")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--lr", type=float, default=5e-5)
parser.add_argument("--batch-size", type=int, default=4, help="sequences per worker and step")
parser.add_argument("--context", type=int, default=128, help="tokens per sequence")
options = parser.parse_args()

accelerator = Accelerator(method=auto())

tokenizer = AutoTokenizer.from_pretrained(options.model)
model = AutoModelForCausalLM.from_pretrained(options.model)
tokens = tokenizer(options.text.read_text(), return_tensors="pt").input_ids[0]
sequences = tokens[: len(tokens) // options.context * options.context].view(-1, options.context)
test, train = sequences[::10], [sequence for i, sequence in enumerate(sequences) if i % 10]
optimizer = torch.optim.AdamW(model.parameters(), options.lr)
model, optimizer, loader = accelerator.prepare(
    model, optimizer, DataLoader(train, options.batch_size, shuffle=True, drop_last=True)
)


@torch.no_grad()
def test_loss() -> float:
    model.eval()
    batches = test.to(accelerator.device).split(options.batch_size)
    return sum(len(x) * model(input_ids=x, labels=x).loss.item() for x in batches) / len(test)


for epoch in range(options.epochs):
    model.train()
    for x in loader:
        accelerator.backward(model(input_ids=x, labels=x).loss)
        optimizer.step()
        optimizer.zero_grad()
    accelerator.print(f"epoch {epoch + 1}: test loss {test_loss():.3f}")

if accelerator.is_main_process:
    accelerator.unwrap_model(model).save_pretrained(options.out)
    tokenizer.save_pretrained(options.out)
