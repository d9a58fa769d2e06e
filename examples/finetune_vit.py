"""Fine-tune a pretrained ViT on image folders, with Hugging Face's Trainer and DeepSpeed.

    deepspeed --num_accelerators 2 --no_local_rank examples/finetune_vit.py /tmp/images

It is an ordinary script for Trainer with one more import; the method is in the DeepSpeed
configuration. The same command resumes. OUT holds the mean model, for `from_pretrained`.
"""

import argparse
from pathlib import Path

import torch
from small_images import read
from torch.utils.data import default_collate
from transformers import Trainer, TrainerCallback, TrainingArguments, ViTForImageClassification

import consensus_opt  # noqa: F401 (makes DeepSpeed read the "consensus" block)

parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
parser.add_argument("data", type=Path, help="folder with train/CLASS/")
parser.add_argument("--deepspeed", default=str(Path(__file__).with_name("trainer_zero2.json")))
parser.add_argument("--model", default="google/vit-base-patch16-224", help="name or folder")
parser.add_argument("--out", type=Path, default="runs/vit", help="checkpoints and the model")
parser.add_argument("--size", type=int, default=224, help="side of the images")
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--stop-after", type=int, help="save and end this job after so many steps")
options = parser.parse_args()


class StopEarly(TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        if state.is_world_process_zero:
            print(f"starting at step {state.global_step}")

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == options.stop_after:
            control.should_save = control.should_training_stop = True


def collate(samples):
    images, labels = default_collate(samples)
    return {"pixel_values": images, "labels": labels, "interpolate_pos_encoding": True}


arguments = TrainingArguments(
    str(options.out),
    deepspeed=options.deepspeed,
    use_cpu=not torch.cuda.is_available(),
    num_train_epochs=options.epochs,
    per_device_train_batch_size=16,
    learning_rate=2e-4,
    save_total_limit=1,
    average_tokens_across_devices=False,
)
train = read(options.data / "train", options.size)
torch.manual_seed(0)
model = ViTForImageClassification.from_pretrained(
    options.model, num_labels=int(train.tensors[1].max()) + 1, ignore_mismatched_sizes=True
)
trainer = Trainer(model, arguments, collate, train, callbacks=[StopEarly()])
trainer.train(resume_from_checkpoint=any(options.out.glob("checkpoint-*")))
trainer.save_model()
