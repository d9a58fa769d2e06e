"""Fine-tune pretrained models on two ranks: stopped, resumed and exported, beside the bare engine.

    python -m benchmarks.pretrained

It downloads the models, and needs timm, torchvision and Fashion-MNIST. Accuracy is that of the
exported files, loaded in this process. Runs that the JSON file holds are not made again.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

from benchmarks.common import launchers, store

EXAMPLES = launchers.ROOT / "examples"
RESNET, VIT = "timm/resnet50.a1_in1k", "google/vit-base-patch16-224"
SIZES = {RESNET: 64, VIT: 48}
JOBS = {  # model, script and its options, and --stop-after: between two rounds
    "horovodrun-gloo": (RESNET, ["finetune_resnet.py", "--engine=horovod"], 1),
    "mpirun": (RESNET, ["finetune_resnet.py", "--engine=mpi"], 1),
    "deepspeed": (VIT, ["finetune_vit.py"], 15),
}


def train(launcher: str, images: Path, out: Path, *more: str) -> int:
    """Run an example, and return the step at which it started."""
    model, (script, *options), _ = JOBS[launcher]
    options += [str(images), f"--out={out}", f"--size={SIZES[model]}", *more]
    run = launchers.run(launcher, 2, str(EXAMPLES / script), options, timeout=1800)
    if run.status:
        raise launchers.LaunchError(f"{' '.join(run.command)} failed:\n{run.output[-6000:]}")
    return int(re.findall(r"starting at step (\d+)", run.output)[0])


def baseline_option(launcher: str, folder: Path) -> str:
    """Return the option with which an example trains under the bare engine."""
    if launcher != "deepspeed":
        return "--baseline"
    config = json.loads((EXAMPLES / "trainer_zero2.json").read_text())
    del config["consensus"]
    (folder / "bare.json").write_text(json.dumps(config))
    return f"--deepspeed={folder / 'bare.json'}"


@torch.no_grad()
def accuracy(name: str, images: Path, out: Path) -> float:
    """Return the share of the test images that an exported model labels correctly."""
    import timm
    from transformers import ViTForImageClassification

    from examples.small_images import read

    pixels, labels = read(images / "val", SIZES[name]).tensors
    if name == VIT:
        model = ViTForImageClassification.from_pretrained(out)
        logits = [model(x, interpolate_pos_encoding=True).logits for x in pixels.split(50)]
    else:
        model = timm.create_model("resnet50", num_classes=10).eval()
        model.load_state_dict(torch.load(out / "model.pt"))
        logits = [model(x) for x in pixels.split(50)]
    return int((torch.cat(logits).argmax(1) == labels).sum()) / len(labels)


def measure(launcher: str, folder: Path) -> store.Run:
    model, _, stop = JOBS[launcher]
    images, ours, bare = folder / "images", folder / "ours", folder / "bare"
    write = [sys.executable, EXAMPLES / "image_folders.py", images, "--train=1000", "--val=500"]
    subprocess.run(write, check=True)
    train(launcher, images, ours, f"--stop-after={stop}")
    resumed = train(launcher, images, ours)
    train(launcher, images, bare, baseline_option(launcher, folder))
    scores = {out.name: accuracy(model, images, out) for out in (bare, ours)}
    return {"model": model, "launcher": launcher, "resumed": resumed, **scores}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--launchers", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--json", type=Path, default=Path("runs/pretrained.json"))
    options = store.parse(parser)
    runs = store.read(options.json)
    for launcher in [] if options.kept else options.launchers:
        if all(run["launcher"] != launcher for run in runs):
            with tempfile.TemporaryDirectory() as folder:
                runs.append(measure(launcher, Path(folder)))
            store.write(options.json, runs)
    print("| model | launcher | bare engine | local SGD | resumed at step |\n|" + " --- |" * 5)
    for run in runs:
        print("| `{model}` | {launcher} | {bare:.1%} | {ours:.1%} | {resumed} |".format(**run))


if __name__ == "__main__":
    main()
