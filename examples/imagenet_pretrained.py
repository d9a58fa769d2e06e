"""Pretrained classifiers from the Hugging Face Hub, for `imagenet.py`; needs transformers."""

from functools import partial

from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch import nn
from torchvision.models import get_model


def pretrained(name: str, classes: int, zero_head: bool = False) -> nn.Module:
    """The model of this name or folder, with a new head for `classes`. It returns the logits."""
    if name.startswith("timm/resnet"):  # their weights fit torchvision's models
        model = get_model(name.removeprefix("timm/").split(".")[0])
        model.load_state_dict(load_file(hf_hub_download(name, "model.safetensors")))
        model.fc = nn.Linear(model.fc.in_features, classes)
        if zero_head:
            _zero(model.fc)
        return model

    from transformers import AutoModelForImageClassification

    model = AutoModelForImageClassification.from_pretrained(
        name, num_labels=classes, ignore_mismatched_sizes=True
    )
    if zero_head:
        _zero(model.classifier)
    for key, parameter in model.named_parameters():  # DDP would wait for an unused one's gradient
        parameter.requires_grad_(not key.endswith("mask_token"))
    if model.config.model_type == "vit":  # otherwise it takes only the size it was trained on
        model.forward = partial(model.forward, interpolate_pos_encoding=True)
    model.register_forward_hook(lambda _model, _images, output: output.logits)
    return model


def _zero(head: nn.Module) -> None:
    for parameter in head.parameters():
        nn.init.zeros_(parameter)
