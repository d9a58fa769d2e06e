"""Writes the data, initial weights and configurations that the applications read."""

import json
import random
import subprocess
import sys
from pathlib import Path
from pydoc_data.topics import topics

from benchmarks.common.launchers import ROOT

_FEW_CLASSES = ("1", "7", "8")
"""Trousers, sneakers and bags. ResNet-50 sees too few images here to learn all ten classes."""
_VOCABULARY = 2048
_CHARACTERS = 800
"""Nearly all texts of this length fill a sequence, so all steps do the same work."""
_HELD_OUT_TEXTS = 32


def write_images(folder: Path, train: int, val: int) -> None:
    """Write so many images of Fashion-MNIST into `train` and `val`."""
    script = ROOT / "examples" / "image_folders.py"
    subprocess.run([sys.executable, script, folder, f"--train={train}", f"--val={val}"], check=True)


def write_few_classes(folder: Path, train: int, val: int) -> None:
    """Write so many images of three classes into `train` and `val`."""
    write_images(folder / "all", 10 * train, 10 * val)
    for split, count in {"train": train, "val": val}.items():
        for label in _FEW_CLASSES:
            (folder / split / label).mkdir(parents=True)
        images = sorted((folder / "all" / split).glob("*/*"), key=lambda image: image.name)
        wanted = [image for image in images if image.parent.name in _FEW_CLASSES]
        for image in wanted[:count]:
            image.rename(folder / split / image.parent.name / image.name)


def write_resnet(path: Path) -> None:
    """Write a checkpoint of a pretrained ResNet-50, with a new head for those three classes."""
    import torch
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    model = load_file(hf_hub_download("timm/resnet50.tv_in1k", "model.safetensors"))
    model["fc.weight"].normal_(std=0.001, generator=torch.Generator().manual_seed(0))
    model["fc.bias"][: len(_FEW_CLASSES)] = 0.0
    model["fc.bias"][len(_FEW_CLASSES) :] = -10.0
    parameters = [value for name, value in model.items() if name.endswith(("weight", "bias"))]
    optimizer = torch.optim.SGD(parameters, momentum=0.9, weight_decay=5e-5)
    torch.save({"model": model, "optimizer": optimizer.state_dict()}, path)


def write_texts(folder: Path) -> list[str]:
    """Write Python's help texts as a data set; return those for training."""
    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # topics overlap
    whole = " ".join(" ".join(paragraphs).split())
    starts = range(0, len(whole) - _CHARACTERS, _CHARACTERS)
    texts = [whole[start : start + _CHARACTERS] for start in starts]
    random.Random(0).shuffle(texts)
    splits = {"test": texts[:_HELD_OUT_TEXTS], "train": texts[_HELD_OUT_TEXTS:]}
    folder.mkdir()
    for name, split in splits.items():
        lines = [json.dumps({"text": text}) for text in split]
        (folder / f"{name}.jsonl").write_text("\n".join(lines))
    return splits["train"]


def write_llama(folder: Path, texts: list[str]) -> None:
    """Write a small untrained Llama, with a tokenizer for these texts."""
    from transformers import GPT2Tokenizer, LlamaConfig, LlamaForCausalLM, set_seed

    tokenizer = GPT2Tokenizer().train_new_from_iterator([texts], _VOCABULARY)
    tokenizer.save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=_VOCABULARY,
        hidden_size=192,
        intermediate_size=512,
        num_hidden_layers=4,
        num_attention_heads=4,
        tie_word_embeddings=True,
    )
    set_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)


def write_zero(folder: Path) -> None:
    """Write the configurations of ZeRO 2, without and with our block."""
    zero = {
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_clipping": "auto",
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 5_000_000},
    }
    block = {"consensus": {"method": "controlled_streaming"}}
    (folder / "zero.json").write_text(json.dumps(zero))
    (folder / "zero_edited.json").write_text(json.dumps(zero | block))
