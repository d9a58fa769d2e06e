"""Whole jobs of docs/recipes.md with `quantized_gradients()`, and their baselines. Needs root.

    python -m benchmarks.nodes.jobs --json benchmarks/results/jobs.json [--kept]

The page's short commands for two nodes run in two network namespaces. The recipe's step is first
timed without a network. The link is then set so that an all-reduce of the fp32 gradients takes two
steps, or for ResNet-50 also one.
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch

from benchmarks import network
from benchmarks.common import report, store
from benchmarks.nodes import recipes
from benchmarks.nodes.launch import write_ssh

JOBS = {
    "horovodrun": "runs/resnet-nodes\n",
    "mpirun": "runs/mpi-nodes\n",
    "torchrun": "runs/vit-nodes\n",
    "deepspeed": "runs/deepspeed-nodes\n",
}
"""What finds the command of each launcher on the page."""
LINKS = {"horovodrun": (1, 2), "mpirun": (1, 2), "torchrun": (2,), "deepspeed": (2,)}
_MODELS = {"resnet50_short": "ResNet-50", "vit_short": "ViT-S"}
_TIMED_STEPS = 3


@cache
def step_alone(recipe: str, batch: int) -> tuple[float, int]:
    """Return the seconds of a step while two processes train apart, and the bytes of the model."""
    with tempfile.TemporaryDirectory() as folder:
        recipes.write_images(Path(folder), f"--train {_TIMED_STEPS * batch} --val 100")
        line = f"python examples/imagenet.py {folder}/images --recipe {recipe} --batch-size {batch}"
        line += f" --epochs 2 --baseline --checkpoints {folder}"
        run = recipes.shell(f"{line}/other > /dev/null & {line}; wait $!").checked()
        size = sum(each.nbytes for each in torch.load(Path(folder, "model.pt")).values())
    return min(seconds for _, seconds in recipes.epochs_of(run)) / _TIMED_STEPS, size


def measure(launcher: str, link: int, images: int, held_out: int) -> list[store.Run]:
    """Run a launcher's job, and then its baseline, in fp16 if the launcher has that."""
    with tempfile.TemporaryDirectory() as name:
        recipes.write_images(folder := Path(name), f"--train {images} --val {held_out}")
        block = recipes.commands(JOBS[launcher], folder).strip()
        ((recipe, batch),) = re.findall(r"--recipe (\w+) --batch-size (\d+)", block)
        alone, size = step_alone(recipe, int(batch))
        bandwidth = network.bandwidth_for(size, link * alone)
        baseline = f"--baseline --checkpoints {folder}/baseline"
        other = ("fp32", baseline)
        if launcher != "mpirun":
            other = ("fp16", f"{baseline} --fp16-allreduce")
        runs = []
        for sent, flags in ("4 bits", ""), other:
            with network.cluster(2, bandwidth) as nodes:
                run = recipes.on_nodes(f"{block} {flags}", folder, write_ssh(folder, nodes))
            accuracies, seconds = zip(*recipes.epochs_of(run.checked()), strict=True)
            steps = len(seconds) * (images // (2 * int(batch)))
            found = {"launcher": launcher, "recipe": recipe, "link": link, "sent": sent}
            found |= {"steps": steps, "bandwidth": round(bandwidth), "accuracy": accuracies[-1]}
            times = {"alone": alone, "step": sum(seconds) / steps, "job": run.seconds}
            runs.append(found | {key: round(value, 3) for key, value in times.items()})
        return runs


def table(runs: Sequence[store.Run]) -> str:
    headings = ["model", "launcher", "link", "gradients", "accuracy, %"]
    rows = [
        [
            _MODELS[run["recipe"]],
            run["launcher"],
            str(run["link"]),
            run["sent"],
            f"{run['accuracy']:.1f}",
            f"{run['step']:.2f} s",
            f"{run['job']:.0f} s",
        ]
        for run in runs
    ]
    return report.markdown([*headings, "a step", "the whole job"], rows)


def main() -> None:
    parser = store.command_line("nodes.jobs", __doc__, jobs=False)
    parser.set_defaults(json=Path("runs/jobs.json"))
    parser.add_argument("--only", nargs="+", choices=JOBS, default=JOBS, help="launchers to run")
    parser.add_argument("--train", type=store.positive_int, default=3456, help="training images")
    parser.add_argument("--val", type=store.positive_int, default=1000, help="validation images")
    options = store.parse(parser)
    runs = store.read(options.json)
    wanted = [(launcher, link) for launcher in options.only for link in LINKS[launcher]]
    missing = [each for each in wanted if not store.select(runs, launcher=each[0], link=each[1])]
    if missing and not options.kept:
        if obstacle := network.obstacle():
            sys.exit(obstacle)
        recipes.shell(recipes.commands("hf download", Path())).checked()
    calls = [(*each, options.train, options.val) for each in missing]
    print(
        table(store.extend(options, measure, calls, "{launcher}, link {link}, {sent}: {job:.0f} s"))
    )


if __name__ == "__main__":
    main()
