"""Runs a drawn script on one rank, with any library."""

import copy
import random
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from consensus_opt import quantized_gradients
from tests.differential.scripts import STEPS, Script
from tests.support.nodes import ADAM, METHODS

WIDTH = 8
QUANTIZED = quantized_gradients(8), ADAM


class Network(nn.Module):
    """Residual layers and heads, of which a pass may use only some."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        torch.manual_seed(script.seed)
        self.script = script
        self.body = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.heads = nn.ModuleList(nn.Linear(WIDTH, 2) for _ in range(script.heads))
        self.body[3].to(getattr(torch, script.dtype or "float32"))
        if script.assigns:
            self.body[0].task = nn.Parameter(torch.ones(3))

    def forward(self, x: Tensor, chance: random.Random) -> Tensor:
        x = self.body[0](x)
        for layer in self.body[1:]:
            if self.script.drops_layers and chance.random() < 0.4:
                continue
            given = x.to(layer.weight.dtype)
            if kind := self.script.checkpoints:
                x = x + checkpoint(layer, given, use_reentrant=kind == "reentrant").float().tanh()
            else:
                x = x + layer(given).float().tanh()
        return chance.choice(self.heads)(x)


class Training:
    """One run of a script.

    Attributes:
        weights: This rank's, before the passes of each step.
        gradients: This rank's, after each step; None for a step that was skipped.
    """

    def __init__(self, script: Script, library: Any, is_ours: bool) -> None:
        method, make = QUANTIZED if script.is_quantized else METHODS[script.method]
        library.script, library.method = script, method if is_ours else None
        self.script, self.library, self.is_ours = script, library, is_ours
        self.model = model = Network(script)
        modules: dict[str, nn.Module] = {"model": model}
        if script.optimizers == "several":
            modules = {"body": model.body} | {f"head{i}": h for i, h in enumerate(model.heads)}
        inner = {name: (each, make(each.parameters())) for name, each in modules.items()}
        self.centres = nn.Parameter(torch.full((2 + library.rank // 2, 2), library.rank / 4))
        if script.has_centres:
            next(iter(inner.values()))[1].add_param_group({"params": [self.centres]})
        self.called, self.optimizers = library.wrap(model, inner)
        self.scaler = torch.amp.GradScaler("cpu", 16.0, enabled=script.overflows is not None)
        self.weights: list[Tensor] = []
        self.gradients: list[Tensor | None] = []
        if script.hook == "scale":
            model.body[1].weight.register_hook(lambda gradient: gradient * (1 + library.rank))
        elif script.hook == "mask":
            model.body[2].weight.register_post_accumulate_grad_hook(_mask)

    def run(self, weights: Sequence[Tensor] = ()) -> Training:
        """Train; with ``weights``, each step starts from those of another run."""
        for step in range(STEPS):
            if weights:
                self._set(weights[step])
            elif step == self.script.event_step and self.script.event:
                self._event()
            self.weights.append(self.values())
            self.gradients.append(self._step(step))
        for optimizer in self.optimizers if self.is_ours else ():
            optimizer.transport.wait_for_round()
        for parameter in self.model.parameters():  # torch cannot free a cycle through these hooks
            (parameter._post_accumulate_grad_hooks or {}).clear()
        return self

    def values(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    @torch.no_grad()
    def _set(self, values: Tensor) -> None:
        parameters = list(self.model.parameters())
        for p, part in zip(parameters, values.split([p.numel() for p in parameters]), strict=True):
            p.copy_(part.view_as(p))

    def _step(self, step: int) -> Tensor | None:
        script, library = self.script, self.library
        if script.keeps_zeros:
            self.model.zero_grad(set_to_none=False)
            self.centres.grad = None
        for optimizer in () if script.keeps_zeros else self.optimizers:
            optimizer.zero_grad()
        chance = random.Random(f"{script.seed} {library.rank} {step}")
        passes = chance.randint(0, script.passes) if script.is_uneven else script.passes
        loss = torch.zeros(())
        if script.reduction == "join" and library.rank == 3 and step % 2:
            passes = 0
        with library.reducing(self.called):
            for number in range(passes):
                with library.accumulating(self.called) if number < passes - 1 else nullcontext():
                    loss = self._backward(step, chance)
        if script.assigns:
            self.model.body[0].task.grad = torch.full((3,), chance.random())
        if script.collective == "before step":
            library.mean(loss)
        self._update(step)
        if script.collective == "after step":
            library.mean(loss)
        if step in (script.skips, script.overflows):
            return None
        parameters = self.model.parameters()
        return torch.cat([(0 * p if p.grad is None else p.grad).flatten() for p in parameters]).data

    def _backward(self, step: int, chance: random.Random) -> Tensor:
        generator = torch.Generator().manual_seed(chance.getrandbits(32))
        outputs = self.called(torch.randn(4, WIDTH, generator=generator), chance)
        loss = (outputs - 1).square().mean()
        if self.script.has_centres:
            loss = loss + (outputs @ self.centres.T).sin().mean()
        if self.script.collective == "gathered":
            loss = loss + self.library.gathered(outputs).sin().mean()
        if step == self.script.overflows and self.library.rank == 1:
            loss = loss * torch.inf
        self.scaler.scale(loss).backward()
        return loss.detach()

    def _update(self, step: int) -> None:
        script, library = self.script, self.library
        with ExitStack() as stack:
            if script.edit or step == script.skips or self.scaler.is_enabled():
                for optimizer in self.optimizers:
                    library.synchronize(optimizer)
                    stack.enter_context(library.synchronized(optimizer))
            if step == script.skips:
                return
            for optimizer in self.optimizers:
                self.scaler.unscale_(optimizer)
            if script.edit == "clip":
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
            for p in self.model.parameters() if script.edit == "replace" else ():
                p.grad = None if p.grad is None else p.grad.clamp(-0.2, 0.2)
            for optimizer in self.optimizers:
                self.scaler.step(optimizer)
            self.scaler.update()

    @torch.no_grad()
    def _event(self) -> None:
        event, weight = self.script.event, self.model.body[0].weight
        if event == "broadcast":
            self.library.broadcast(self.model, self.optimizers)
        elif event == "evaluate":
            for mode in ("eval", "train") if self.is_ours else ():
                for optimizer in self.optimizers:
                    getattr(optimizer, mode)()
        elif self.library.rank != self.script.event_rank:
            return
        elif event == "last bit":
            weight.copy_(weight.nextafter(weight + 1))
        elif event == "write":
            weight.data[0] += 0.01
        elif event == "load weights":
            self.model.load_state_dict(copy.deepcopy(self.model.state_dict()))
        elif event == "load state":
            for optimizer in self.optimizers:
                optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))


def _mask(parameter: Any) -> None:
    parameter.grad.data[:3] = 0
