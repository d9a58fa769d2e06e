"""What is trained in the race. Without a slow link, two cores need about ten seconds for each."""

from dataclasses import replace

from benchmarks.common.tasks import CIFAR_RESNET, CIFAR_VIT, LANGUAGE_MODEL

STEPS = 320
TASKS = {
    "resnet": replace(CIFAR_RESNET, lr=0.2, steps=STEPS, batch=128, warm_up=0.1),
    "vit": replace(CIFAR_VIT, lr=0.004, steps=STEPS, batch=128, warm_up=0.1),
    "gpt": replace(LANGUAGE_MODEL, lr=0.01, steps=STEPS, batch=64, warm_up=0.1),
}
"""The learning rates are where DDP's tuning starts."""
TITLES = {"resnet": "ResNet, SGD", "vit": "ViT, AdamW", "gpt": "GPT, AdamW"}
IMAGES = ("resnet", "vit")
