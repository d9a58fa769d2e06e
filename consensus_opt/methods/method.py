"""A method: a value made of orthogonal parts.

*When* a round is due (timing), *what* the workers form together (average), *how* they move with
regard to it (force), and *how much* they exchange (control). A method has no code of its own: a new
recipe is a new combination.
"""

from __future__ import annotations

from dataclasses import dataclass

from consensus_opt.errors import integer_field
from consensus_opt.methods.averaging import (
    AllReduce,
    Average,
)
from consensus_opt.methods.control import Control, Fixed
from consensus_opt.methods.force import Force
from consensus_opt.methods.outer import Outer
from consensus_opt.methods.parts import Parts
from consensus_opt.methods.timing import Every, Timing
from consensus_opt.topology.graphs import Topology
from consensus_opt.transports.compression import KINDS

_PARTS = {"timing": "next_round", "average": "matrices", "force": "pull", "control": "decide"}
POLICIES = ("local", "average", "quasi_global", "control_variates")


@dataclass(frozen=True)
class Method:
    """One point in the space of methods.

    Attributes:
        timing: When a round is due.
        average: How the consensus variable x_C is formed.
        force: Pull toward x_C and push away from it.
        control: How many exchanges a round makes.
        state: Whether optimizer state (momentum, moments) stays "local", is taken to its own
            "average" in the same exchanges as the parameters, or, for momentum, is "quasi_global":
            it follows the way that the parameters went in step and round. With "control_variates"
            state is local, and gradients are corrected by how those of the workers differ. The last
            two are for data that differ between workers.
        mix_first: Make a due round before the local step, so that gradients are applied where the
            workers have mixed: ``x <- mix(x) - update(x)``.
        overlap: Let a round that comes before the local step travel while the model computes that
            step's gradients: the same bits as ``mix_first``, which it implies. Memory: one model.
        delay: Let a round travel while this many local steps are taken, up to the period, and add
            then what it changed. Memory: one model, from 2 steps on two.
        compress: Send "bf16", "fp16" or "int8" instead of fp32; see
            :mod:`consensus_opt.transports.compression`. Over a graph, half precision leaves workers
            as far apart as it rounds: "bf16" a thousandth of the parameters' norm.
        outer: An optimizer that steps once a round, along the way that all have gone since the
            last one.
        parts: Let a round average one part of the parameters. Memory: two such parts.
        translate: Fit the settings of Adam and AdamW, which were chosen for the batch of all
            workers, to the batch of one; for the time of each update.
    """

    timing: Timing = Every(1)
    average: Average = AllReduce()
    force: Force = Force()
    control: Control = Fixed(1)
    state: str = "local"
    mix_first: bool = False
    overlap: bool = False
    delay: int = 0
    compress: str | None = None
    outer: Outer | None = None
    parts: Parts | None = None
    translate: bool = False

    @property
    def takes_plain_mean(self) -> bool:
        """Whether average, force and control are the default: no round has anything to decide."""
        return (self.average, self.force, self.control) == (AllReduce(), Force(), Fixed(1))

    @property
    def weighs_by(self) -> str | None:
        """What the average weighs workers by: "loss", "gradients", or None if all count alike."""
        return getattr(self.average, "by", None)

    @property
    def uses_gradients(self) -> bool:
        """Whether gradients are measured in every step."""
        return self.control.uses_gradients or self.weighs_by == "gradients"

    @property
    def keeps(self) -> list[str]:
        """Names of what is kept of each parameter: the outer "start", and the average's memory."""
        return [*(["start"] if self.outer else []), *getattr(self.average, "keeps", ())]

    @property
    def compresses_over(self) -> Topology | None:
        """The graph whose neighbours keep references of each other for int8 messages, if any."""
        return getattr(self.average, "topology", None) if self.compress == "int8" else None

    @property
    def remembers_others(self) -> bool:
        """Whether the state of one worker is of no use to another."""
        return self.compresses_over is not None or self.state == "control_variates"

    def validate(self, size: int) -> None:
        """Raise ``ValueError`` if the method does not fit this number of workers."""
        self.average.validate(size)
        graph, accelerated = self.compresses_over, getattr(self.average, "accelerated", False)
        if graph is not None and (accelerated or graph.cycle(size) != 1):
            raise ValueError(
                "compress is 'int8', for which neighbours remember each other, and the weights of "
                f"{self.average} change; write gossip_sgd('ring', compress='int8'), or 'bf16'"
            )

    def __post_init__(self) -> None:
        for part, needed in _PARTS.items():
            if not hasattr(value := getattr(self, part), needed):
                raise TypeError(
                    f"{part} is {value!r}, which has no {needed}; write for example "
                    "Method(Every(4), Gossip(Ring()), Force(), Fixed(1)), or gossip_sgd('ring')"
                )
        if self.state not in POLICIES:
            raise ValueError(
                f"the policy for optimizer state is {self.state!r}; it must be one of {POLICIES}; "
                "write gossip_sgd('ring', state='average') to average momentum and moments too"
            )
        if self.compress not in (None, *KINDS):
            raise ValueError(
                f"compress is {self.compress!r}; it must be one of {KINDS}; write "
                "local_sgd(4, compress='bf16')"
            )
        self._check_background()

    def _check_background(self) -> None:
        if self.overlap:
            object.__setattr__(self, "mix_first", True)
        integer_field(self, "delay", "local_sgd(period=16, delay=4)", minimum=0)
        longest = getattr(self.timing, "period", self.delay)
        if self.delay and (self.mix_first or self.delay > longest):
            raise ValueError(
                f"delay is {self.delay}, for rounds that come after the local step and travel no "
                f"longer than a period, and the method has {self.timing} and overlap="
                f"{self.overlap}; write local_sgd(period=16, delay=4), or overlap=True alone"
            )
        if (self.overlap or self.delay) and self.state != "local":
            raise ValueError(
                f"state is {self.state!r}, which local steps change while a round travels; write "
                "state='local' with overlap or delay"
            )
        given = self.average, self.force, self.control, self.outer, self.overlap
        if self.parts is not None and (self.outer or not (self.takes_plain_mean and self.overlap)):
            raise ValueError(
                f"parts is {self.parts}, which needs overlap=True and the default average, force, "
                f"control and outer; they are {given}; write streaming(), or leave parts out"
            )
