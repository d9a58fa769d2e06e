"""The training loop of a script with drawn habits, which relies on all that DDP guarantees."""

import copy
import math
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import Tensor, nn

from tests.differential.habits.libraries import DDP, Accelerate, Library
from tests.differential.habits.scripts import INTERVAL, STEPS, VALIDATION, Outcome, training_loss

LEAST_GAIN = 0.01
"""A script that stops early does so when its validation loss falls by less."""
_BLOCKS = {"inference_mode": torch.inference_mode, "with gradients": nullcontext}


class Loop:
    """One rank's run of a script."""

    def __init__(self, library: Library, path: Path) -> None:
        self.library = library
        self.script = library.script
        self.path = path
        self.outcome = Outcome()
        self.best = math.inf
        self.average: dict[str, Tensor] = {}

    def run(self) -> Outcome:
        with self.library.training():
            for step in range(STEPS):
                self.train(step)
                if (step == 0 or (step + 1) % INTERVAL == 0) and self.validate(step):
                    break
        return self.finish()

    def train(self, step: int) -> None:
        library = self.library
        library.zero_grad()
        for part in range(self.script.passes):
            is_last = part == self.script.passes - 1
            with nullcontext() if is_last else library.accumulating():
                place = library.rank, step, part
                loss = training_loss(self.script, library.model, library.own, place)
                if self.script.guard == "loss" and not library.mean(loss).isfinite():
                    self.outcome.decisions.append(("bad loss", step))
                    return
                library.backward(loss)
        has_updated = library.update()
        self.outcome.updates.append((has_updated, step, *library.scheduler.get_last_lr()))
        if step % 5 == 4:
            self.outcome.decisions.append(("reads", library.weight().sum().item()))
        if self.script.extra == "clamp":
            library.own.clamp()
        if self.script.extra == "moving average":
            for name, values in library.own.state_dict().items():
                self.average[name] = (
                    self.average.get(name, values).float().lerp(values.float(), 0.3)
                )

    def evaluate(self, model: nn.Module) -> float:
        inputs, targets = VALIDATION
        model.train(self.script.evaluation == "without eval()")
        with _BLOCKS.get(self.script.evaluation, torch.no_grad)():
            losses = [
                nn.functional.mse_loss(model(x), y).item()
                for x, y in zip(inputs.split(100), targets.split(100), strict=True)
            ]
        model.train()
        return sum(losses) / len(losses)

    def shared(self, result: float) -> float:
        """Only a pass through DDP has the same statistics on all ranks; other scripts average."""
        is_ddp = isinstance(self.library, DDP | Accelerate)
        if self.script.has_batch_norm and (
            not is_ddp or self.script.evaluation == "with gradients"
        ):
            return self.library.mean(torch.tensor(result)).item()
        return result

    def validate(self, step: int) -> bool:
        """Evaluate, and save the best model; tell whether training should stop."""
        library = self.library
        if self.script.evaluator == "rank 0":
            if library.rank == 0:
                self.keep_if_best(self.evaluate(library.own), is_alone=True)
            return False
        has_gradients = self.script.evaluation == "with gradients"  # DDP would expect a backward
        own = self.evaluate(library.own if has_gradients else library.model)
        earlier = self.best
        if self.keep_if_best(own, is_alone=False):
            self.outcome.decisions.append(("saves", step))
        if self.script.goes_back and step + 1 == 3 * INTERVAL:
            self.start = torch.load(self.path)
        if self.script.goes_back and step + 1 == 5 * INTERVAL:
            library.load(self.start)
        return self.script.evaluator.endswith("early") and self.best > earlier - LEAST_GAIN

    def keep_if_best(self, own: float, is_alone: bool) -> bool:
        self.outcome.results.append(own)
        result = own if is_alone else self.shared(own)
        if result >= self.best:
            return False
        self.best = result
        self.evaluated = own
        if not is_alone:
            self.library.barrier()
        state = self.library.state()
        if self.library.rank == 0:
            torch.save(state, self.path)
        if not is_alone:
            self.library.barrier()
        return True

    def finish(self) -> Outcome:
        library = self.library
        outcome = self.outcome
        outcome.final = self.evaluate(library.model if self.is_sharded else library.own)
        state = library.state()
        names = [name for name, _ in library.own.named_parameters()]
        outcome.values = torch.cat([state[name].flatten() for name in names]).tolist()
        outcome.buffer = state["offset"].tolist()
        if self.average:
            twin = copy.deepcopy(library.own)
            twin.load_state_dict(self.average)
            outcome.moving_average = self.evaluate(twin)
        library.barrier()
        library.load(torch.load(self.path))
        again = self.evaluate(library.model if self.is_sharded else library.own)
        if library.rank == 0:
            outcome.best = self.evaluated, again
        return outcome

    @property
    def is_sharded(self) -> bool:
        return getattr(self.library, "stage", 0) == 3
