"""Detects misconfiguration that only shows when workers train, and warns once of each."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from warnings import warn

from torch import Tensor

from consensus_opt.advice import WarnOnce, advice
from consensus_opt.compression.checksums import checksum_of_sample
from consensus_opt.methods.force import Force
from consensus_opt.rounds.monitoring.data_skew import GradientSketch
from consensus_opt.rounds.monitoring.frozen import FrozenWeights
from consensus_opt.rounds.monitoring.risks import Risk
from consensus_opt.rounds.monitoring.script_check import ScriptCheck
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.handshake import Header, fingerprint
from consensus_opt.worker.log.gradient_sample import GradientSample

PATIENCE = 10
"""The number of times that the compressor's reference is rebuilt before a warning."""
_GOOD_RADIUS, _MAX_RADIUS = 1 / 5, 1 / 3
"""DPPF's radius over the parameters' norm: 0.2 was among the best, and 0.4 was worse."""
_PLATEAU = 5
"""Rounds at the peak learning rate after which it counts as constant."""

_WRAPPER_BYPASSED = (
    "ranks have different parameters, and step() of the ConsensusOptimizer was not called yet: the "
    "loop steps the optimizer inside it, and no round comes. Give the ConsensusOptimizer to all "
    "that calls step(), such as a trainer or GradScaler. SAM with first_step() and second_step() "
    "has it inside: optimizer.base_optimizer = ConsensusOptimizer(optimizer.base_optimizer, ...)"
)


class Diagnostics:
    """Checks the headers of rounds, and the force's settings against the model.

    Attributes:
        watched: A checksum of a sample of the parameters, while they are identical on all ranks.
        gradients: Samples the gradients, which workers compare once their parameters differ.
        gradient_sketch: The sketch of this step's gradients, until the state takes it for a header.
        script: Compares what a script under ``consensus-opt run`` does between the steps.
        risks: The reasons against streaming that this rank has found; its headers name the worst.
        are_averaged: Whether the last comparison found that the workers' gradients are the same;
            None before the first one.
        notes: What :meth:`note` was told since the last round: for each topic, the warning or the
            risk that follows if the workers turn out to differ in it.
        notes_checksum: The checksum of the noted values, which the next header carries.
        examined: The names of the parameters that no round averages, and that have changed.
    """

    def __init__(self) -> None:
        self.watched: int | None = None
        self.gradients = GradientSample()
        self.gradient_sketch = GradientSketch()
        self.risks = {Risk.NONE}
        self.frozen = FrozenWeights()
        self.script = ScriptCheck()
        self.are_averaged: bool | None = None
        self.notes: dict[str, str | Risk] = {}
        self.notes_checksum = 0
        self.examined: set[str] = set()
        self.warn_once = WarnOnce()
        self._last_lr = 0.0
        self._equal_sample: int | None = None
        self._rounds_at_peak = self._rebuilds = 0

    def watch(self, rows: Sequence[Tensor] | None) -> None:
        """Watch whether these parameters come to differ between ranks; None stops watching."""
        self.watched = None if rows is None else checksum_of_sample(rows)

    def changed(self, rows: Sequence[Tensor]) -> int:
        """Return the checksum of a sample of the parameters, or 0 if it has not changed."""
        now = checksum_of_sample(rows)
        return 0 if now == self.watched else now

    def compare(self, rank: int, own: Header, headers: Mapping[int, Header]) -> None:
        """Compare this rank's header with the others' headers of the same step, and warn."""
        peers = {
            m: other
            for m, other in headers.items()
            if m != rank and (other.call, other.clock) == (own.call, own.clock)
        }
        if not peers:
            return
        self._compare_samples(rank, own, peers)
        self.script.compare(own, peers.values())
        if any(other.notes != own.notes for other in peers.values()):
            for what, consequence in self.notes.items():
                if isinstance(consequence, Risk):
                    self.risks.add(consequence)
                else:
                    self.warn_once(what, consequence)
        self.notes = {}
        self.notes_checksum = 0
        rates = {rank: own.lr} | {m: other.lr for m, other in peers.items()}
        if len(set(rates.values())) > 1:
            self.warn_once("rates", _different_rates(own, rates))

    def _compare_samples(self, rank: int, own: Header, peers: Mapping[int, Header]) -> None:
        """Find out whether local steps are the same on all workers, and warn of that."""
        samples = {own.sample, *(other.sample for other in peers.values())}
        if samples == {0}:  # no rank has moved, or none has a gradient
            return
        self.are_averaged = len(samples) == 1
        if self.are_averaged and self.watched is not None:
            what = f"parameters after {own.clock} steps of their own"
            self.warn_once("equal", _nothing_to_average([rank, *peers], what))
        elif self.are_averaged and self._equal_sample not in (None, own.sample):
            # Only the second equal sample in a row counts: a single batch may be the same by
            # chance.
            what = f"gradients around step {own.clock}"
            self.warn_once("equal", _nothing_to_average([rank, *peers], what))
        self._equal_sample = own.sample if self.are_averaged else None
        self.watch(None)

    def note(self, what: str, consequence: str | Risk, values: object) -> None:
        """Note values that the next round compares between the workers.

        If not all workers have noted the same, ``consequence`` follows: a text is a warning, and a
        ``Risk`` is reported. ``what`` names the topic.
        """
        self.notes[what] = consequence
        self.notes_checksum = fingerprint(f"{self.notes_checksum} {values}")

    def check_schedules(
        self, force: Force, lr: float, peak: float, spell: Callable[[str, object], str]
    ) -> None:
        """Warn of schedules that stay constant because the length of training is unknown."""
        is_flat = lr == peak == self._last_lr
        self._last_lr = lr
        self._rounds_at_peak = self._rounds_at_peak + 1 if is_flat else 0
        for name in ("radius", "push", "pull"):
            schedule = getattr(force, name)
            if not hasattr(schedule, "follows_lr") or len(set(schedule.bounds)) == 1:
                continue
            if not schedule.follows_lr or self._rounds_at_peak >= _PLATEAU:
                example = spell("total_steps", 10000)
                self.warn_once("schedule", _constant_schedule(name, schedule, example))

    def check_steps(self, own: Header, headers: Mapping[int, Header], engine: Engine) -> None:
        """Raise if training has moved the parameters apart before the first step was counted."""
        if own.clock or {header.sample for header in headers.values()} == {own.sample}:
            return
        if any(engine.state.values()) or any(p.grad is not None for p in engine.parameters()):
            raise RuntimeError(_WRAPPER_BYPASSED)
        self.warn_once("steps", _WRAPPER_BYPASSED)

    def check_radius(self, force: Force, push_now: float, norm: float) -> None:
        """Compare the radius that a given push leads to with the norm of x_C.

        Both may still grow, so the final radius counts only where it exceeds the whole norm.
        """
        pull, push = force.pull.bounds[1], force.push.bounds[1]
        if force.radius is None and max(push_now / _MAX_RADIUS, push) / pull > norm:
            self.warn_once("large radius", _large_radius(pull, push, norm))

    def count_rebuild(self, is_rounded: bool) -> None:
        """Count a reference that is rebuilt after a write by the script, and warn of many."""
        self._rebuilds += 1
        if self._rebuilds == PATIENCE:
            how = advice(
                "Write less often, apply a mask in the forward pass, or use streaming()",
                "Use --method streaming",
            )
            warn(
                f"the script has written parameters between steps {PATIENCE} times, and each such "
                f"write costs one broadcast of the model in {'8 bits' if is_rounded else 'fp32'}. "
                f"{how}, whose fp16 messages need no reference",
                stacklevel=2,
            )


def _nothing_to_average(ranks: list[int], what: str) -> str:
    how = advice(
        ": remove that. For a new DistributedDataParallel, write "
        "optimizer.models.append(ddp_model); beside transport=, write "
        "consensus_opt.integrations.ddp.local_gradients(ddp_model)",
        ", which consensus-opt run cannot turn off",
    )
    return (
        f"ranks {sorted(ranks)} have bitwise identical {what}: there is nothing to average, and no "
        "communication is saved. Either their gradients are averaged already, by all_reduce, a "
        f"communication hook or hvd.DistributedOptimizer{how}. Or they read the same "
        "batches: give each rank its own, with a DistributedSampler"
    )


def _different_rates(own: Header, rates: Mapping[int, float]) -> str:
    each = ", ".join(f"rank {m}: {rate:g}" for m, rate in sorted(rates.items()))
    how = advice(
        "write scheduler.step(optimizer.mean_of(loss)), or let it step by epochs, to give all the "
        "same, or silence this warning if it is meant",
        "a few steps that GradScaler has skipped are harmless, and otherwise choose a schedule "
        "that follows the steps, or leave --method out",
    )
    return (
        f"ranks have different learning rates at step {own.clock} ({each}), as happens where a "
        f"scheduler follows a local loss, or steps with each of unequally many batches; {how}"
    )


def _constant_schedule(name: str, schedule: Any, example: str) -> str:
    if schedule.follows_lr:
        return (
            f"DPPF does not push, and trains as local SGD: without total_steps its {name} changes "
            "only while the learning rate falls, and that is constant. Give the number of "
            f"optimizer steps of the training, as in {example}"
        )
    return (
        f"the {name} is {schedule!r}, which changes over training, and the number of steps is not "
        f"known: it stays at {schedule.at(0, None):g}. Give the number of optimizer steps of the "
        f"training, as in {example}"
    )


def _large_radius(pull: float, push: float, norm: float) -> str:
    return (
        f"workers are pushed to a radius of lam / alpha = {push:g} / {pull:g} = {push / pull:g} "
        f"around their mean, and the parameters have a norm of {norm:.3g}: beyond a third of it, "
        "the mean of many networks is a poor model. Leave lam out, and the radius follows the "
        f"norm; or choose a lam of about {_GOOD_RADIUS * norm * pull:.2g}, for a fifth of it"
    )
