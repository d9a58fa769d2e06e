"""The exchange of ``low_rank_gradients()``: it shortens each bucket, and sends it in 4 bits.

A matrix joins a ``Group`` at the end of the first pass that exchanges it, and travels whole until
control has measured it. A bucket also travels whole if it repeats a gradient of the same pass,
comes from no backward pass, is captured by a CUDA graph, or has matrices of several groups. All
ranks agree on these cases, because they start the same buckets in the same order.
"""

import math
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.low_rank.control import BITS, VALUE_BYTES, Control, whole_bytes
from consensus_opt.gradient_sync.low_rank.decisions import Decisions, Surroundings
from consensus_opt.gradient_sync.low_rank.group import Group, Member
from consensus_opt.gradient_sync.low_rank.messages import FactorMessages, Plan, ranks_of
from consensus_opt.gradient_sync.low_rank.passes import Passes
from consensus_opt.gradient_sync.messages import BucketMessages, Messages
from consensus_opt.gradient_sync.residuals import ErrorFeedback, Residuals
from consensus_opt.gradient_sync.storage import Offset
from consensus_opt.methods.low_rank import LowRank
from consensus_opt.transports.tensors import is_capturing, without_autocast
from consensus_opt.transports.transport import Transport


class LowRankExchange(Exchange):
    """Averages the matrices in each bucket as factors, and shifts the weights during passes."""

    def __init__(self, settings: LowRank) -> None:
        self._settings = settings
        self._values_exchanged = self._values_sent = 0  # since the last record
        self._passes = Passes(self.look_ahead)
        super().__init__(BITS)

    def connect(self, transport: Transport) -> None:
        """Use this transport, and drop all groups: the new peers may have no matching state."""
        super().connect(transport)
        self._forget_groups()

    def _forget_groups(self) -> None:
        self._groups: dict[Group, Decisions] = {}
        self._plans: dict[tuple[Gradient, ...], Plan | None] = {}  # None without matrices
        self._parameters: dict[str, Tensor] = {}
        self._exchanged: dict[str, Gradient] = {}  # the gradients of this pass
        self._members: dict[str, Member] = {}  # the matrices of this pass that have no plan
        self._shared: list[Offset] = []  # offsets of other ranks, for weights that we use too

    def close(self) -> None:
        self._passes.remove()
        super().close()

    @property
    def looks_ahead(self) -> bool:
        return True

    @property
    def groups(self) -> list[Group]:
        return list(self._groups)

    # ------------------------------------------------------------------ a bucket

    def _count(self, messages: Messages) -> None:
        super()._count(messages)
        whole = messages.bucket if isinstance(messages, FactorMessages) else messages.flat
        self._values_exchanged += whole.numel()
        self._values_sent += messages.flat.numel()

    def _prepare(
        self, flat: Tensor, gradients: tuple[Gradient, ...], parameters: Sequence[Tensor]
    ) -> Messages:
        """Return the messages of a bucket: with factors if it has a plan, and else whole."""
        if is_capturing(flat.device):
            return self._for_graph(flat, gradients)
        is_repeated = any(each.name in self._exchanged for each in gradients)
        if is_repeated or not parameters:
            return super()._prepare(flat, gradients, parameters)
        for gradient, parameter in zip(gradients, parameters, strict=True):
            self._exchanged[gradient.name] = gradient
            self._parameters[gradient.name] = parameter
        if gradients not in self._plans:
            self._make_plan(gradients, flat.device)
        plan = self._plans.get(gradients)
        if plan is None:
            return super()._prepare(flat, gradients, parameters)
        message = flat
        if plan.factored:
            with torch.inference_mode(False):  # other threads write to it
                message = flat.new_empty(*flat.shape[:-1], plan.size, dtype=torch.float32)
        plan.group.is_exchanged = True
        residuals = self._own_residuals()
        return FactorMessages(message, plan.layout, self.place, residuals, None, plan, flat)

    def _make_plan(self, gradients: tuple[Gradient, ...], device: torch.device) -> None:
        """Make the ``Plan`` of a bucket, if one group holds all of its matrices.

        Otherwise its matrices are noted, and join a group at the end of the pass.
        """
        members = [member for each in gradients if (member := self._member(each, device))]
        group = next((each for each in self._groups if _holds(each, members)), None)
        if not members:
            self._plans[gradients] = None
        elif group is None:
            self._members |= {each.gradient.name: each for each in members}
        else:
            plan = self._plans[gradients] = Plan(gradients, group, self.place)
            # A CUDA graph sends the bucket whole, and cannot make this layout while it captures.
            whole = self._layout(gradients, device)
            self._free_residuals(set(whole.residual_names) - set(plan.layout.residual_names))

    def _drop_foreign_residuals(self) -> None:
        if self._residuals_of != self._key:
            self._loaded.clear()
        super()._drop_foreign_residuals()

    def _free_residuals(self, names: Iterable[str]) -> None:
        for name in names:
            for residuals in self._residuals:
                residuals.take(name)

    def _member(self, gradient: Gradient, device: torch.device) -> Member | None:
        """Describe a gradient as a matrix for factors; None if it or its weights do not suit."""
        parameter = self._parameters[gradient.name]
        values = self.storage.values(parameter)
        if type(values) is not Tensor or not values.is_floating_point() or values.device != device:
            return None
        return Member.of(gradient, self.storage.first(parameter))

    def _for_graph(self, flat: Tensor, gradients: tuple[Gradient, ...]) -> Messages:
        """Send a bucket whole, because replays run no Python, and so get no offsets."""
        if not self.is_captured:
            self.say("A CUDA graph holds the backward pass, so gradients travel in 4 bits.")
        layout = self._layout(gradients, flat.device)
        residuals = ErrorFeedback(Residuals(lasts=False), Residuals(lasts=False))
        return BucketMessages(flat, layout, self.place, residuals, self._zero_sums(layout))

    # ------------------------------------------------------------------ a training pass

    @contextmanager
    def look_ahead(self, is_backward: bool = True) -> Iterator[None]:
        """Subtract the offsets from the weights, and restore the weights when the block ends.

        ``is_backward`` says whether the block contains a backward pass, or only a forward pass.
        """
        with ExitStack() as undo:
            undo.callback(self.storage.after_write)
            with torch.inference_mode(False), torch.no_grad(), without_autocast():
                groups = [each for each in self._groups if each.is_current(is_backward)]
                frozen = cache(self._passes.frozen)
                for group in groups:
                    if (weights := self._weights(group)) is not None:
                        group.shift(weights, is_backward, undo)
                        if group.checks_writes and not is_backward:
                            group.watch_writes(weights, frozen(), undo)
                if groups:
                    for offset in self._shared:
                        undo.callback(offset.weights.copy_, offset.weights.clone())
                        offset.weights.sub_(offset.values)
            self.storage.after_write()
            yield
            awaits_backward = torch.is_grad_enabled() and sys.exception() is None
            if not (is_backward or awaits_backward):
                self.storage.release()

    def _weights(self, group: Group) -> list[Tensor] | None:
        """Return the weights of a group's members; None if the script has moved or resized one."""
        found = []
        workers = math.prod(self.across.batch)
        for member in group.members:
            gradient = member.gradient
            values = self.storage.values(self._parameters[gradient.name])
            if values is None or values.numel() != workers * gradient.size:
                return None
            if (values.dtype, values.device) != (group.dtype, group.device):
                return None
            if member.size < gradient.size:
                values = values.view(-1)[member.skip : member.skip + member.size]
            found.append(values)
        return found

    # ------------------------------------------------------------------ the end of a pass

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.inference_mode(False)
    @torch.no_grad()
    @without_autocast()
    def end_pass(self) -> None:
        """Learn from the pass, choose new ranks if due, and make the next bases and offsets."""
        exchanged = self._exchanged
        self._exchanged = {}
        if self.place.workers == 1:
            return
        self._regroup(exchanged)
        self._passes.end_step()
        for group, decisions in self._groups.items():
            if group.is_exchanged:
                group.watch()
                if decisions.after_pass(partial(self._surroundings, group, exchanged.values())):
                    self._follow(group, decisions)
                group.prepare_next_pass()
        self._shared = self.storage.share(self._own_offsets)

    def end_pass_without_factors(self) -> None:
        """End a pass in place of :meth:`end_pass`, if the next pass will send no factors.

        This frees all low-rank state except the number of passes so far.
        """
        self._loaded_age += 1 + max((each.passes for each in self._groups), default=0)
        self._loaded.clear()
        self._drop_plans(list(self._plans))
        self._passes.remove()
        self._forget_groups()

    def _own_offsets(self) -> Iterator[Offset]:
        for group in self._groups:
            if (weights := self._weights(group)) is not None:
                factored = [weights[number] for number in group.matrices]
                yield from map(Offset, factored, group.offsets_like(weights), strict=True)

    def _surroundings(self, group: Group, gradients: Iterable[Gradient]) -> Surroundings:
        grouped = {name for each in self._groups for name in each.numbers}
        others = (each for each in gradients if each.name not in grouped)
        sizes = {each: sum(member.size for member in each.members) for each in self._groups}
        return Surroundings(
            age=self._loaded_age + group.passes,
            other_bytes=sum(whole_bytes(each.size, each.columns) for each in others),
            share=sizes[group] / sum(sizes.values()),
        )

    def _regroup(self, exchanged: Collection[str]) -> None:
        """Put new matrices into one group with the others of this pass, for each dtype and device.

        The new group replaces the old one, and starts without residuals or bases. After the first
        pass, that happens only when the script changes which parameters it trains.
        """
        by_kind: dict[tuple[torch.dtype, torch.device], dict[str, Member]] = {}
        while self._members:
            name, member = self._members.popitem()
            like = self._values(member)
            by_kind.setdefault((like.dtype, like.device), {})[name] = member
        for kind, named in by_kind.items():
            if any(_holds(each, list(named.values())) for each in self._groups):
                continue  # their bucket mixes dtypes
            for old in [each for each in self._groups if each.numbers.keys() & exchanged]:
                if (old.dtype, old.device) == kind or old.numbers.keys() & named:
                    del self._groups[old]
                if (old.dtype, old.device) == kind:
                    named = {each.gradient.name: each for each in old.members} | named
            members = [named[name] for name in sorted(named)]
            control = Control(self._settings, [each.shape for each in members], self.place.workers)
            group = Group(members, *kind, math.prod(self.across.batch), control)
            self._groups[group] = Decisions(self, group, self._settings)
            self._drop_plans(list(self._plans))
            self._find_modules(group)

    def _drop_plans(self, buckets: Iterable[tuple[Gradient, ...]]) -> None:
        for gradients in buckets:
            if (plan := self._plans.pop(gradients)) is not None:
                self._free_residuals(plan.own_names)

    def _values(self, member: Member) -> Tensor:
        values = self.storage.values(self._parameters[member.gradient.name])
        assert values is not None
        return values

    def _find_modules(self, group: Group, has_missed: bool = False) -> None:
        """Wrap the modules that hold a group's parameters, so that their passes get offsets."""
        if not self.across.batch:  # stacked workers call look_ahead() themselves
            self._passes.find((self._parameters[name] for name in group.numbers), has_missed)

    def _follow(self, group: Group, decisions: Decisions) -> None:
        """Apply the ranks that control has just chosen, and drop the plans that they outdate."""
        if decisions.has_missed:
            self._find_modules(group, has_missed=True)
        group.follow_ranks(lambda name: self._loaded.pop(name, None))
        plans = [(key, plan) for key, plan in self._plans.items() if plan is not None]
        self._drop_plans(key for key, plan in plans if plan.factored != ranks_of(key, plan.group))

    # ------------------------------------------------------------------ records and checkpoints

    def figures(self) -> dict[str, Any]:
        controls = [each.control for each in self._groups]
        found: dict[str, Any] = {"quantization_error": None}
        if self._values_exchanged:
            found["bits"] = 8 * VALUE_BYTES * self._values_sent / self._values_exchanged
        self._values_exchanged = self._values_sent = 0
        distances = [each.distance for each in controls if each.distance is not None]
        targets = [each.target for each in controls if each.target is not None]
        if distances:
            found |= {"distance": fmean(distances), "distance_source": "sketch"}
        if targets:
            found["target"] = fmean(targets)
        if any(each.is_limited for each in controls):
            found["limit"] = f"max_bytes={self._settings.max_bytes!r}"
        return found

    def save(self) -> dict[str, Any] | None:
        saved = super().save()
        if saved is None:
            return None
        held = self._loaded | {
            name: residual for group in self._groups for name, residual in group.residuals().items()
        }
        age = self._loaded_age + max((each.passes for each in self._groups), default=0)
        matrices = [[name, values.to("cpu", copy=True)] for name, values in held.items()]
        return saved | {"matrices": matrices, "age": age}

    def load(self, saved: dict[str, Any] | None) -> None:
        """Load the residuals of the quantization and of the matrices.

        The residual of a matrix that travels whole for now is kept until the matrix gets a rank.
        """
        super().load(saved)
        self._loaded_age: int = (saved or {}).get("age", 0)
        self._loaded: dict[str, Tensor] = dict((saved or {}).get("matrices", ()))
        if self._groups:  # an unpickled exchange has none, and does not know its rank yet
            self._drop_foreign_residuals()
        for group in self._groups:
            for name, residual in group.residuals().items():
                values = self._loaded.pop(name, None)
                if values is not None and values.shape == residual.shape:
                    residual.copy_(values)
                else:
                    residual.zero_()


def _holds(group: Group, members: Sequence[Member]) -> bool:
    """Tell whether a group has all of these matrices."""
    numbers = [group.numbers.get(each.gradient.name) for each in members]
    return all(
        number is not None and group.members[number] == member
        for number, member in zip(numbers, members, strict=True)
    )
