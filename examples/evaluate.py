"""Validate a model that `imagenet.py` has exported, without consensus_opt.

python examples/evaluate.py runs/imagenet/model.pt /data/imagenet/val --model resnet50
"""

import argparse

import torch
from torch.utils.data import DataLoader
from torchvision.datasets import ImageFolder
from torchvision.models import get_model
from torchvision.transforms import v2

parser = argparse.ArgumentParser(description="Validate an exported model.")
parser.add_argument("weights", help="a state dict")
parser.add_argument("data", help="folder with CLASS/IMAGE")
parser.add_argument("--model", default="resnet50", help="of torchvision, or OWNER/NAME of the Hub")
parser.add_argument("--size", type=int, help="side of the images, unless it is 224")
options = parser.parse_args()

side = options.size or 224
steps = [v2.Resize(options.size or 256), v2.CenterCrop(side), v2.ToImage()]
steps += [v2.ToDtype(torch.float32, scale=True)]
steps += [v2.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))]
images = ImageFolder(options.data, v2.Compose(steps))

device = "cuda" if torch.cuda.is_available() else "cpu"
if "/" in options.model:
    from imagenet_pretrained import pretrained

    model = pretrained(options.model, len(images.classes))
else:
    size = {"image_size": side} if options.model.startswith("vit") else {}
    model = get_model(options.model, num_classes=len(images.classes), **size)
model.to(device).eval().load_state_dict(torch.load(options.weights, map_location=device))

with torch.no_grad():
    outputs = torch.cat([model(x.to(device)).cpu() for x, _ in DataLoader(images, 64)])
labels = torch.tensor(images.targets)
accuracy = (outputs.argmax(1) == labels).float().mean()
loss = torch.nn.functional.cross_entropy(outputs, labels)
print(f"accuracy {accuracy:.2%} (loss {loss:.3f})")
