"""The applications: their commands, what they print, and the lines that a user would add.

A job runs in a folder of its own, beside the folder `inputs`. It validates and saves twice: in the
middle of its training, and at the end.
"""

import json
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from benchmarks.applications import inputs
from benchmarks.nodes.launch import commands

STREAMING = "controlled_streaming"
DPPF = "dppf(radius=0.5)"
GOSSIP = 'consensus_control("ring")'


@dataclass(frozen=True)
class Application(ABC):
    """One training under one launcher.

    Attributes:
        batch: The samples of one rank in one step.
        turn: The steps in a turn of the timed jobs, which must divide half of `steps`. Without it,
            no method is timed.
        ranks: The ranks on each node.
        flags: Further arguments of the script.
    """

    name: str
    title: str
    steps: int
    batch: int
    turn: int = 0
    launcher: str = "torchrun"
    methods: tuple[str, ...] = (STREAMING, DPPF)
    nodes: int = 2
    ranks: int = 1
    flags: str = ""

    can_resume: ClassVar[bool] = True
    package: ClassVar[str]
    parameters: ClassVar[int]
    step_pattern: ClassVar[str]
    """This finds a new text in the complete lines of rank 0 after each step."""
    loss_pattern: ClassVar[str]
    """The last match of this is the held-out loss at the end."""
    additions: ClassVar[dict[str, str]]
    """Our lines, each under a pattern for the line of the script before which it goes."""

    @abstractmethod
    def write_inputs(self, folder: Path) -> None:
        """Write what all jobs of this application read."""

    @abstractmethod
    def arguments(self, folder: Path, edited: bool, earlier: Path | None) -> str:
        """Prepare a job's folder, and return its arguments. It resumes the job in `earlier`."""

    def commands(self, arguments: str, folder: Path, edited: bool) -> list[str]:
        """Return the command of each node on which the user types one."""
        script = "../inputs/edited.py" if edited else "../inputs/unedited.py"
        return commands(self.launcher, f"{script} {arguments}", folder, self.nodes, self.ranks)

    def prefix_options(self) -> str:
        return f"--total-steps {self.steps}"

    def samples_per_epoch(self) -> int:
        return self.steps // 2 * self.batch * self.nodes * self.ranks

    def edit(self, script: str) -> str:
        """Return the text of the script with our lines for streaming."""
        for pattern, line in self.additions.items():
            script, count = re.subn(rf"(?m)^( *)(?={pattern})", rf"\g<1>{line}\n\g<1>", script)
            if count != 1:
                raise ValueError(
                    f"{count} lines in the script of {self.package} begin with {pattern!r}, and "
                    "one should; give the version that benchmarks/README.md names"
                )
        return script


class Horovod(Application):
    """It loads weights only from a checkpoint, so the pretrained ones stand for its first epoch."""

    package = "horovod"
    parameters = 25_557_032
    step_pattern = r"Train Epoch.*\| (\d+)/(?!\1 )(?=.*\] *$)"
    """A step ends the line with the previous count. A line that a message has ended is no step."""
    loss_pattern = r"Validate Epoch.*loss=([^,]+),"
    additions: ClassVar = {
        "import os": "import consensus_opt, consensus_opt.integrations.horovod as hvd",
        "compression=": "method=consensus_opt.controlled_streaming(), model=model,",
        r"train\(": "optimizer.train()",
        r"validate\(": "optimizer.eval()",
    }

    def write_inputs(self, folder: Path) -> None:
        inputs.write_few_classes(folder, self.samples_per_epoch(), val=32)
        inputs.write_resnet(folder / "checkpoint-1.pth.tar")

    def arguments(self, folder: Path, edited: bool, earlier: Path | None) -> str:
        pretrained = Path("../inputs/checkpoint-1.pth.tar")
        checkpoint = earlier / "checkpoint-2.pth.tar" if earlier else pretrained
        (folder / checkpoint.name).symlink_to(checkpoint)
        return (
            f"--train-dir ../inputs/train --val-dir ../inputs/val --batch-size {self.batch} "
            "--val-batch-size 4 --epochs 3 --warmup-epochs 0 --base-lr 0.001"
        )


class Timm(Application):
    package = "timm"
    parameters = 1_813_642
    step_pattern = r"Train: \d+ \[ *\d+/"
    loss_pattern = r"Test: .*Loss: +\S+ \( *(\S+)\)"
    additions: ClassVar = {
        "import yaml": "from consensus_opt import ConsensusOptimizer, controlled_streaming",
        "eval_metric =": (
            "optimizer = ConsensusOptimizer(optimizer, controlled_streaming(), model=model)"
        ),
        "train_metrics =": "optimizer.train()",
        "eval_metrics = validate": "optimizer.eval()",
    }

    def write_inputs(self, folder: Path) -> None:
        inputs.write_images(folder, self.samples_per_epoch(), val=512)

    def arguments(self, folder: Path, edited: bool, earlier: Path | None) -> str:
        resume = f"--resume {earlier}/output/checkpoint-0.pth.tar" if earlier else ""
        return (
            "--data-dir ../inputs --device cpu --device-modules timm_on_cpu --workers 1 --no-aug "
            "--model vit_tiny_patch16_224 --model-kwargs img_size=28 patch_size=7 depth=4 "
            f"--img-size 28 --crop-pct 1 --num-classes 10 --batch-size {self.batch} --epochs 2 "
            "--opt adamw --lr 5e-4 --warmup-epochs 0 --sched-on-updates --log-interval 1 "
            f"--output . --experiment output {resume}"
        )


class TrlWithZero(Application):
    package = "trl"
    parameters = 2_164_416
    step_pattern = r"\{'loss':.*"
    loss_pattern = r"'eval_loss': '?([^',]+)"
    additions: ClassVar = {"import argparse": "import consensus_opt"}

    def write_inputs(self, folder: Path) -> None:
        texts = inputs.write_texts(folder / "texts")
        inputs.write_llama(folder / "llama", texts)
        inputs.write_zero(folder)

    def arguments(self, folder: Path, edited: bool, earlier: Path | None) -> str:
        middle = self.steps // 2
        resume = f"--resume_from_checkpoint {earlier}/output/checkpoint-{middle}" if earlier else ""
        return (
            "--model_name_or_path ../inputs/llama --dataset_name ../inputs/texts --max_length 128 "
            "--use_cpu --bf16 False --gradient_checkpointing False --report_to none "
            f"--per_device_train_batch_size {self.batch} --average_tokens_across_devices False "
            f"--learning_rate 2e-3 --warmup_steps 5 --max_steps {self.steps} --save_steps {middle} "
            f"--eval_strategy steps --eval_steps {middle} --logging_steps 1 --disable_tqdm True "
            f"--output_dir output {self.sharding(edited)} {resume}"
        )

    def sharding(self, edited: bool) -> str:
        return f"--deepspeed ../inputs/{'zero_edited' if edited else 'zero'}.json"

    def commands(self, arguments: str, folder: Path, edited: bool) -> list[str]:
        """`trl sft` takes torchrun's options, and starts the script of which we edit a copy."""
        if edited:
            return super().commands(arguments, folder, edited)
        lines = commands("torchrun", arguments, folder, self.nodes, self.ranks)
        return [line.replace("torchrun", "trl sft", 1) for line in lines]

    def prefix_options(self) -> str:
        return ""  # Trainer knows the number of steps


class TrlWithFsdp(TrlWithZero):
    """Accelerate ignores --fsdp on CPUs, so transformers shards the model while it loads it."""

    can_resume = False  # Trainer refuses that for such a model

    def sharding(self, edited: bool) -> str:
        options = {"distributed_config": {"fsdp_size": self.nodes * self.ranks}, "device_map": None}
        return f"--save_strategy no --model_init_kwargs '{json.dumps(options)}'"

    def prefix_options(self) -> str:
        return f"--replica-size {self.ranks}"


TIMM = Timm("timm", "timm's ViT, DDP", steps=80, batch=32, turn=8)
REPEATS = tuple(replace(TIMM, name=f"timm-{seed}", flags=f"--seed {seed}") for seed in range(1, 6))
"""Further seeds, with which only the losses of the prefix and of our lines are compared."""
APPLICATIONS = (
    *(
        Horovod(each, f"Horovod's ResNet-50, {each}", steps=24, batch=3, turn=4, launcher=each)
        for each in ("horovodrun", "mpirun")
    ),
    TIMM,
    TrlWithZero("zero", "`trl sft`, ZeRO 2", steps=64, batch=4, turn=8),
    TrlWithFsdp("fsdp", "`trl sft`, FSDP2", steps=20, batch=2, methods=(STREAMING,), ranks=2),
    Timm("gossip", "timm's ViT, four nodes", steps=20, batch=16, methods=(GOSSIP,), nodes=4),
)
