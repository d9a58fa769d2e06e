"""A Trainer script that knows nothing of this package, and resumes from its last checkpoint."""

from pathlib import Path

from torch.utils.data import StackDataset
from transformers import HfArgumentParser, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from tests.spot.task import BATCH, Network, report, samples

parser = HfArgumentParser(TrainingArguments)
parser.set_defaults(
    use_cpu=True,
    per_device_train_batch_size=BATCH,
    learning_rate=0.003,
    disable_tqdm=True,
    logging_strategy="no",
    report_to="none",
)
(arguments,) = parser.parse_args_into_dataclasses()
x, labels = samples(2 * BATCH * arguments.max_steps, seed=1)
model = Network()
trainer = Trainer(model, arguments, train_dataset=StackDataset(x=x, labels=labels))
Path(arguments.output_dir).mkdir(exist_ok=True)
last = get_last_checkpoint(arguments.output_dir)
print(f"rank {arguments.process_index} of {arguments.world_size} begins from {last}")
trainer.train(resume_from_checkpoint=last)
report(model)
